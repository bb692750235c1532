"""The database. SQLite needs no installation; for several machines, use a database server. The broker stores the members and messages of each chat."""

import os
import sqlite3

FILE = os.environ.get("DATABASE", "messenger.db")

TABLES = """
CREATE TABLE IF NOT EXISTS users (name TEXT PRIMARY KEY, password TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS devices (
    client TEXT PRIMARY KEY, -- Its MQTT client id.
    user TEXT NOT NULL REFERENCES users,
    push TEXT -- Its address at the push service.
);
CREATE INDEX IF NOT EXISTS devices_of_push ON devices (push);
CREATE TABLE IF NOT EXISTS chats (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS muted (chat INTEGER NOT NULL REFERENCES chats, user TEXT NOT NULL REFERENCES users, PRIMARY KEY (chat, user));
"""


def connect() -> sqlite3.Connection:
    database = sqlite3.connect(FILE, timeout=30)
    database.row_factory = sqlite3.Row
    database.executescript("PRAGMA journal_mode = WAL; PRAGMA foreign_keys = ON;" + TABLES)
    return database
