"""Tests of the whole broker: real clients, kills, faults, hostile input and other platforms."""
