"""The database. SQLite needs no installation; for several machines, use a database server. The broker stores members, messages, read markers and mutes."""

import os
import sqlite3

FILE = os.environ.get("DATABASE", "messenger.db")

TABLES = """
CREATE TABLE IF NOT EXISTS users (name TEXT PRIMARY KEY, password TEXT NOT NULL);
-- The next owner of a name would inherit its one-to-one chats, so a name is used only once.
CREATE TABLE IF NOT EXISTS deleted_users (name TEXT PRIMARY KEY);
CREATE TABLE IF NOT EXISTS logins (id TEXT PRIMARY KEY, user TEXT NOT NULL REFERENCES users ON DELETE CASCADE);
CREATE INDEX IF NOT EXISTS logins_of_user ON logins (user);
-- The client ids that have got a token. After a logout, `login` is null until the client's session is deleted.
CREATE TABLE IF NOT EXISTS clients (id TEXT PRIMARY KEY, user TEXT NOT NULL REFERENCES users ON DELETE CASCADE, login TEXT REFERENCES logins ON DELETE SET NULL);
CREATE INDEX IF NOT EXISTS clients_of_user ON clients (user);
CREATE INDEX IF NOT EXISTS clients_of_login ON clients (login);
CREATE TABLE IF NOT EXISTS groups (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS pairs (chat TEXT PRIMARY KEY);
-- The chats that a user has left at some time.
CREATE TABLE IF NOT EXISTS departures (user TEXT REFERENCES users ON DELETE CASCADE, chat TEXT, PRIMARY KEY (user, chat));

CREATE TABLE IF NOT EXISTS blocks (user TEXT REFERENCES users ON DELETE CASCADE, blocked TEXT, PRIMARY KEY (user, blocked));
CREATE TABLE IF NOT EXISTS silences (user TEXT REFERENCES users ON DELETE CASCADE, chat TEXT, PRIMARY KEY (user, chat));
CREATE TABLE IF NOT EXISTS reports (
    number INTEGER PRIMARY KEY AUTOINCREMENT, reporter TEXT NOT NULL, reason TEXT NOT NULL,
    chat TEXT NOT NULL, message TEXT NOT NULL, sender TEXT, texts TEXT NOT NULL, has_all_versions INTEGER NOT NULL,
    UNIQUE (reporter, message, reason, texts)
);
CREATE TABLE IF NOT EXISTS jobs (
    number INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL, arguments TEXT NOT NULL, due REAL NOT NULL DEFAULT 0, error TEXT,
    UNIQUE (name, arguments)
);

CREATE TABLE IF NOT EXISTS push_addresses (
    address TEXT PRIMARY KEY, user TEXT NOT NULL, login TEXT NOT NULL REFERENCES logins ON DELETE CASCADE,
    badge INTEGER, failures INTEGER NOT NULL DEFAULT 0, retry_at REAL NOT NULL DEFAULT 0
);
CREATE INDEX IF NOT EXISTS push_addresses_of_user ON push_addresses (user);
CREATE INDEX IF NOT EXISTS push_addresses_of_login ON push_addresses (login);
CREATE TABLE IF NOT EXISTS notifications (
    number INTEGER PRIMARY KEY AUTOINCREMENT, address TEXT NOT NULL REFERENCES push_addresses ON DELETE CASCADE,
    subject TEXT NOT NULL, message TEXT, sender TEXT, content TEXT NOT NULL, due REAL NOT NULL,
    UNIQUE (address, subject)
);
-- The notifications that a phone may be showing. They are withdrawn if their sender's account is deleted.
CREATE TABLE IF NOT EXISTS sent (
    address TEXT REFERENCES push_addresses ON DELETE CASCADE, topic TEXT, sender TEXT, message TEXT, time REAL NOT NULL,
    PRIMARY KEY (address, topic, sender, message)
);
CREATE INDEX IF NOT EXISTS sent_of_sender ON sent (sender);
CREATE TABLE IF NOT EXISTS withdrawn (message TEXT PRIMARY KEY, time REAL NOT NULL);
"""


def connect() -> sqlite3.Connection:
    database = sqlite3.connect(FILE, timeout=30)
    database.row_factory = sqlite3.Row
    database.executescript("PRAGMA journal_mode = WAL; PRAGMA foreign_keys = ON;" + TABLES)
    return database
