"""Users and topic rules from a SQL database. See docs/operations/sql-users.md."""
