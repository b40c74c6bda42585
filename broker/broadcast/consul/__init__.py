"""The broadcast queue in Consul's key-value store."""
