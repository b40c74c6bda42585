"""Broker settings. Each section has a module; root.py combines them and loading.py reads their values."""

# ruff: noqa: F403
from broker.config.loading import from_table as from_table
from broker.config.loading import load as load
from broker.config.root import *  # this exports a new section as soon as root.py imports it

VERSION = "0.17.0"
