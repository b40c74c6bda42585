"""The MQTT front end: connections, packet handlers and the fast lane."""
