"""The fast lane handles packets that need no decision without decoding them. Start with lane.py."""
