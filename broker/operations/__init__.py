"""What an operator does to a broker: changing users and settings, and disconnecting clients."""
