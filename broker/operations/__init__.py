"""What an operator sees and changes: the admin API, users, reloads, backups, `$SYS` and imports.

The command line that calls these is in `cli`.
"""
