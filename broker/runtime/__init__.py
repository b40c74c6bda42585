"""Helpers that know nothing of MQTT: retry delays, clocks, locks, threads, files and the operating system."""
