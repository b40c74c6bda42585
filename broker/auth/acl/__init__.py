"""Access rules in the format of mosquitto's ACL files. See docs/operations/acl.md."""
