"""Clients and versions that several tests of the fast lane use."""

from __future__ import annotations

from broker.packet.enums import Version

VERSIONS = (Version.MQTT_5, Version.MQTT_3_1_1)
