"""Receives the events of a sink, singly or in batches, and stores each message once in PostgreSQL.

    pip install -r requirements.txt
    DATABASE_URL=postgresql:///chat python receiver.py --secret-file sink.secret
    magpie ctl sink add archive --filter 'chat/#' --url http://127.0.0.1:8090/events --secret-file sink.secret --batch 500
"""

import argparse
import logging
import os
from pathlib import Path

import psycopg
import waitress
from flask import Flask, request
from psycopg_pool import ConnectionPool
from standardwebhooks import Webhook, WebhookVerificationError

THREADS = 8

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
)
"""

# PostgreSQL parses the events, so no number is rounded. A redelivered message has the same id and changes nothing.
INSERT = """
INSERT INTO messages (id, time, topic, sender, qos, user_properties, data, data_binary)
SELECT event->>'id', (event->>'time')::timestamptz, event->>'subject', event->>'sender', (event->>'qos')::smallint,
       (event->>'userproperties')::jsonb, event->'data', decode(event->>'data_base64', 'base64')
FROM jsonb_array_elements(%s::jsonb) AS event
ON CONFLICT (id) DO NOTHING
"""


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
                connection.execute(INSERT, [batch.decode()])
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
        waitress.serve(create_app(Webhook(secrets[0]), pool), listen=arguments.listen, threads=THREADS)


if __name__ == "__main__":
    main()
