"""Shares cable sessions, presence, whispers and remote disconnects between the nodes."""
