"""Front ends other than MQTT. They use the core and import nothing from `broker.mqtt`."""
