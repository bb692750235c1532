"""The database. SQLite needs no installation; for several machines, use a database server. The broker stores the members of each chat."""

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
CREATE TABLE IF NOT EXISTS messages (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    chat INTEGER NOT NULL,
    id TEXT NOT NULL, -- From the broker. Within a chat, later messages have higher ids.
    at_ms INTEGER NOT NULL,
    sender TEXT NOT NULL,
    key TEXT NOT NULL, -- The sender's idempotency key.
    text TEXT NOT NULL,
    UNIQUE (chat, id),
    UNIQUE (chat, sender, key)
);
"""


def connect() -> sqlite3.Connection:
    database = sqlite3.connect(FILE, timeout=30)
    database.row_factory = sqlite3.Row
    database.executescript("PRAGMA journal_mode = WAL; PRAGMA foreign_keys = ON;" + TABLES)
    return database
