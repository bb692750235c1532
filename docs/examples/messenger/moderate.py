"""The moderator's commands. Run them in the directory of the keys; the running service applies them at the broker."""

import argparse
import contextlib
import sys
from sqlite3 import Connection

import accounts
import database
import jobs
import permissions

COMMANDS = {
    "reports": ("list the open reports, and the jobs that have failed", []),
    "dismiss": ("close a report", ["number"]),
    "delete": ("delete the message of a report, and close its reports", ["number"]),
    "silence": ("stop a user from writing in a chat", ["user", "chat"]),
    "unsilence": ("let a user write in a chat again", ["user", "chat"]),
    "expel": ("delete an account with its messages", ["user"]),
    "retry": ("run the jobs that have failed again", []),
}


def main(words: list[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    for name, (summary, parameters) in COMMANDS.items():
        command = commands.add_parser(name, help=summary)
        for parameter in parameters:
            command.add_argument(parameter)
    with contextlib.closing(database.connect()) as db, db:
        execute(db, parser.parse_args(words))


def execute(db: Connection, given: argparse.Namespace) -> None:
    if "user" in given and not permissions.has_account(db, given.user):
        sys.exit(f"There is nobody called {given.user}.")
    if "chat" in given:
        known = "SELECT CAST(id AS TEXT) FROM groups UNION SELECT chat FROM pairs UNION SELECT chat FROM reports"
        exists = db.execute(f"SELECT ? IN ({known})", [given.chat]).fetchone()[0]
        if not exists or given.user not in (permissions.pair_of(given.chat) or [given.user]):
            sys.exit(f"There is no chat {given.chat}: give it as a report does, such as 42 or anna:ben.")
    match given.command:
        case "reports":
            # A printed dictionary has its control characters escaped, so a text cannot steer the terminal.
            for report in db.execute("SELECT * FROM reports ORDER BY number"):
                print({**report, "has_all_versions": bool(report["has_all_versions"])})
            for job in db.execute("SELECT name AS failed_job, arguments, error FROM jobs WHERE error IS NOT NULL ORDER BY number"):
                print(dict(job))
        case "retry":
            db.execute("UPDATE jobs SET due = 0 WHERE error IS NOT NULL")
        case "dismiss" | "delete":
            report = db.execute("DELETE FROM reports WHERE number = ? RETURNING *", [given.number]).fetchone()
            if not report:
                sys.exit(f"There is no report {given.number}.")
            if given.command == "delete":
                db.execute("DELETE FROM reports WHERE message = ?", [report["message"]])
                jobs.add(db, jobs.delete_message, report["chat"], report["message"])
        case "silence":
            db.execute("INSERT OR IGNORE INTO silences VALUES (?, ?)", [given.user, given.chat])
            jobs.add(db, jobs.update_membership, given.user, given.chat)
        case "unsilence":
            db.execute("DELETE FROM silences WHERE user = ? AND chat = ?", [given.user, given.chat])
            jobs.add(db, jobs.update_membership, given.user, given.chat)
        case "expel":
            accounts.delete_account(db, given.user)


if __name__ == "__main__":
    main(sys.argv[1:])
