"""Finds, creates, backs up and restores the files of a broker: settings, users, rules, keys and the store."""
