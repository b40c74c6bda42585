"""The users, groups and roles of mosquitto's dynamic security plugin. `service.py` is the entry point."""
