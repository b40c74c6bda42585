"""Access rules in the format of mosquitto's ACL files. See docs/acl.md."""
