"""Decides what a member may do in a chat. The broker enforces the decision, as the options of the membership."""

from sqlite3 import Connection


def options(db: Connection, user: str, chat: str) -> dict[str, bool] | None:
    """Returns None for a user who has no account."""
    if not has_account(db, user):
        return None
    # A block or a deleted account closes a one-to-one chat in both directions. Without `receipts`, neither user sees whether the other is online.
    pair = pair_of(chat)
    is_open = all(has_account(db, one) and not has_blocked(db, one, other) for one, other in zip(pair, reversed(pair), strict=True))
    is_silenced = db.execute("SELECT 1 FROM silences WHERE user = ? AND chat = ?", [user, chat]).fetchone()
    return {"publish": is_open and not is_silenced, "receipts": is_open}


def pair_of(chat: str) -> list[str]:
    """The two users of a one-to-one chat. The list is empty for a group."""
    return chat.split(":") if ":" in chat else []


def history(db: Connection, user: str, chat: str) -> str:
    """A new member may read the earlier messages. One who returns may not, because leaving has removed them for good, including the cleared ones."""
    return "joined" if db.execute("SELECT 1 FROM departures WHERE user = ? AND chat = ?", [user, chat]).fetchone() else "all"


def has_account(db: Connection, user: str) -> bool:
    return bool(db.execute("SELECT 1 FROM users WHERE name = ?", [user]).fetchone())


def has_blocked(db: Connection, user: str, other: str | None) -> bool:
    return bool(db.execute("SELECT 1 FROM blocks WHERE user = ? AND blocked = ?", [user, other]).fetchone())
