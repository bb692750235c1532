"""Decides what a member may do in a chat. The broker enforces the decision, as the options of the membership."""

from sqlite3 import Connection


def options(db: Connection, user: str, chat: str) -> dict[str, bool] | None:
    """Returns None for a user who has no account."""
    if not has_account(db, user):
        return None
    # A block closes a one-to-one chat in both directions. Without `receipts`, neither user sees whether the other is online.
    first, _, second = chat.partition(":")
    is_open = not has_blocked(db, first, second) and not has_blocked(db, second, first)
    is_silenced = db.execute("SELECT 1 FROM silences WHERE user = ? AND chat = ?", [user, chat]).fetchone()
    return {"publish": is_open and not is_silenced, "receipts": is_open}


def has_account(db: Connection, user: str) -> bool:
    return bool(db.execute("SELECT 1 FROM users WHERE name = ?", [user]).fetchone())


def has_blocked(db: Connection, user: str, other: str | None) -> bool:
    return bool(db.execute("SELECT 1 FROM blocks WHERE user = ? AND blocked = ?", [user, other]).fetchone())
