"""The database. SQLite needs no installation; for several machines, use a database server. The broker stores members, messages, read markers and mutes."""

import os
import sqlite3

FILE = os.environ.get("DATABASE", "messenger.db")

TABLES = """
CREATE TABLE IF NOT EXISTS users (name TEXT PRIMARY KEY, password TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS phones (address TEXT PRIMARY KEY, user TEXT NOT NULL REFERENCES users); -- Addresses at the push service.
CREATE INDEX IF NOT EXISTS phones_of_user ON phones (user);
CREATE TABLE IF NOT EXISTS groups (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS invitations (user TEXT, chat TEXT, inviter TEXT NOT NULL, PRIMARY KEY (user, chat)); -- Only for limits.
CREATE INDEX IF NOT EXISTS invitations_of_inviter ON invitations (inviter, user);
"""


def connect() -> sqlite3.Connection:
    database = sqlite3.connect(FILE, timeout=30)
    database.row_factory = sqlite3.Row
    database.executescript("PRAGMA journal_mode = WAL; PRAGMA foreign_keys = ON;" + TABLES)
    return database
