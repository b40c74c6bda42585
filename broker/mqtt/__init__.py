"""The MQTT front end: listeners, connections, packet handlers and the fast lane."""
