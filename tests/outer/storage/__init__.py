"""Stored data, backups, imports, sinks and upgrades."""
