"""Receives the events of a sink, singly or in batches, and stores each message once in PostgreSQL.
It removes deleted and expired messages, and erased ones if their history rule has --announce-erasures.

    pip install -r requirements.txt
    DATABASE_URL=postgresql:///chat python receiver.py --secret-file sink.secret
    magpie ctl sink add archive --filter 'chat/#' --url http://127.0.0.1:8090/events --secret-file sink.secret --batch 500
"""

import argparse
import json
import logging
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psycopg
import waitress
from flask import Flask, request
from psycopg_pool import ConnectionPool
from standardwebhooks import Webhook, WebhookVerificationError

THREADS = 8
EXPIRE_EVERY_S = 5

CREATE = """
CREATE TABLE IF NOT EXISTS messages (
    id text COLLATE "C" PRIMARY KEY,  -- Within a topic, ids sort in the order of publication.
    arrival bigint GENERATED ALWAYS AS IDENTITY,
    time timestamptz NOT NULL,
    topic text NOT NULL,
    sender text,
    qos smallint NOT NULL,
    user_properties jsonb,
    data jsonb,  -- A JSON payload, or a text payload as a JSON string.
    data_binary bytea  -- Any other payload.
);
ALTER TABLE messages ADD COLUMN IF NOT EXISTS edits text;  -- For an edit: the id of the original.
ALTER TABLE messages ADD COLUMN IF NOT EXISTS expires timestamptz;
CREATE INDEX IF NOT EXISTS messages_by_expiry ON messages (expires) WHERE expires IS NOT NULL;
CREATE INDEX IF NOT EXISTS messages_by_topic ON messages (topic);
-- These are kept, because a late retry can bring a message after its removal.
CREATE TABLE IF NOT EXISTS removals (
    id text COLLATE "C" PRIMARY KEY,  -- The id of the delete, or of the notice of the erasure.
    topic text NOT NULL,
    target text COLLATE "C" NOT NULL,  -- message:ID, user:DIGEST or topic
    upto text COLLATE "C" NOT NULL  -- It covers only lower ids.
);
CREATE INDEX IF NOT EXISTS removals_by_target ON removals (topic, target);
"""

# PostgreSQL parses the events, so no number is rounded. A redelivered message has the same id and changes nothing.
# `originals` has the exact names with control characters, which an erasure must match.
INSERT = """
INSERT INTO messages (id, time, topic, sender, qos, user_properties, data, data_binary, edits, expires)
SELECT event->>'id', (event->>'time')::timestamptz, event->>'subject', event->>'sender', (event->>'qos')::smallint,
       (event->>'userproperties')::jsonb, event->'data', decode(event->>'data_base64', 'base64'), event->>'edits',
       (event->>'time')::timestamptz + (event->>'expiryinterval')::int * interval '1 second'
FROM jsonb_array_elements(%s::jsonb) AS sent, LATERAL (SELECT sent || coalesce(sent->>'originals', '{}')::jsonb AS event) AS exact
WHERE NOT EXISTS (SELECT FROM removals WHERE id = event->>'id')
ON CONFLICT (id) DO NOTHING
RETURNING id
"""

REMOVE = """
DELETE FROM messages m USING removals r
WHERE r.topic = m.topic AND m.id < r.upto AND r.target IN (
    'topic', 'message:' || m.id, 'message:' || m.edits, 'user:' || left(encode(sha256(convert_to(m.sender, 'UTF8')), 'hex'), 32))
"""


def removals_in(batch: str) -> Iterator[tuple[str, str, str, str]]:
    """The rows for `removals`. Only the broker can set `deletes` and `magpie-erased`."""
    for event in json.loads(batch, parse_int=str):  # Python refuses very long integers.
        event |= json.loads(event.get("originals", "{}"))
        properties = dict(json.loads(event.get("userproperties", "[]")))
        if "deletes" in event:
            yield event["id"], event["subject"], f"message:{event['deletes']}", event["id"]
        elif "magpie-erased" in properties:
            yield event["id"], event["subject"], properties["magpie-erased"], properties["magpie-erased-upto"]


def store(connection: psycopg.Connection, batch: str) -> None:
    # Removals commit first, so they take effect even if the batch cannot be stored.
    for removal in removals_in(batch):
        connection.execute("INSERT INTO removals VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING", removal)
        connection.execute(REMOVE + "AND r.id = %s", [removal[0]])
    connection.commit()
    # Without the lock, a concurrent removal and these messages could miss each other.
    connection.execute("LOCK TABLE removals IN SHARE MODE")
    ids = [row[0] for row in connection.execute(INSERT, [batch])]
    connection.execute(REMOVE + "AND m.id = ANY(%s)", [ids])


def remove_expired(pool: ConnectionPool) -> None:
    while True:
        try:
            with pool.connection() as connection:
                connection.execute("DELETE FROM messages WHERE expires <= now()")
        except psycopg.OperationalError as error:
            logging.getLogger(__name__).warning("cannot remove expired messages: %s", error)
        time.sleep(EXPIRE_EVERY_S)


def create_app(webhook: Webhook, pool: ConnectionPool) -> Flask:
    app = Flask(__name__)

    @app.post("/events")
    def events() -> tuple[str, int]:
        body = request.get_data()
        try:
            webhook.verify(body, dict(request.headers), json_parse=False)
        except WebhookVerificationError:
            return "wrong signature", 401  # The sink pauses and keeps its messages.
        batch = body if request.mimetype == "application/cloudevents-batch+json" else b"[" + body + b"]"
        try:
            with pool.connection(timeout=5) as connection:  # Commits before the answer is sent.
                store(connection, batch.decode())
        except psycopg.DataError as error:  # For example \u0000, which jsonb cannot hold.
            app.logger.warning("rejected %s: %s", request.headers["webhook-id"], error.diag.message_primary)
            return "cannot be stored", 422  # The sink finds the message and sends it to the dead-letter topic.
        except psycopg.OperationalError as error:
            app.logger.warning("database unavailable: %s", error)
            return "database unavailable", 503  # The sink retries.
        return "", 204

    return app


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--secret-file", type=Path, required=True, help="the sink's secret; of several lines, the first is used")
    parser.add_argument("--listen", default="127.0.0.1:8090", metavar="HOST:PORT")
    arguments = parser.parse_args()
    secrets = arguments.secret_file.read_text(encoding="utf-8-sig").split()
    if not secrets:
        parser.error(f"{arguments.secret_file} is empty")
    logging.basicConfig(level=logging.INFO)
    with ConnectionPool(os.environ.get("DATABASE_URL", ""), min_size=1, max_size=THREADS, check=ConnectionPool.check_connection) as pool:
        with pool.connection() as connection:
            connection.execute(CREATE)
        threading.Thread(target=remove_expired, args=[pool], daemon=True).start()
        waitress.serve(create_app(Webhook(secrets[0]), pool), listen=arguments.listen, threads=THREADS)


if __name__ == "__main__":
    main()
