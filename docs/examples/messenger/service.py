"""The service: it serves the page and the routes of the other modules, and runs the jobs.

python service.py
"""

import os
import threading
from pathlib import Path

import accounts
import blocks
import broker
import chats
import jobs
import limits
import phones
import reports
import waitress
from broker import Json
from flask import Flask, Response, g, render_template, request, send_file, session
from werkzeug.exceptions import HTTPException

# Where people open the page, and where it finds the nodes or their load balancer, separated by commas.
ORIGIN = os.environ.get("ORIGIN", "http://127.0.0.1:8000")
WEBSOCKET = os.environ.get("BROKER_WEBSOCKET", "ws://127.0.0.1:8083/mqtt")
# page/app.js with all that it imports.
BUNDLE = Path(os.environ.get("BUNDLE", "app.js")).resolve()
PAGE = Path(__file__).resolve().with_name("page")
# The address whose X-Forwarded-For is believed. With HTTPS, every request has passed a proxy.
PROXY = "*" if ORIGIN.startswith("https:") else "127.0.0.1"
BODY_BYTES_MAX = 64 * 1024

app = Flask(__name__, static_folder=None, template_folder=PAGE)
app.config.update(
    SECRET_KEY=Path(os.environ.get("SESSION_KEY", "session.key")).read_text().strip(),
    SESSION_COOKIE_SAMESITE="Strict",
    SESSION_COOKIE_SECURE=ORIGIN.startswith("https:"),
)
for routes in (accounts.routes, blocks.routes, chats.routes, phones.routes, reports.routes):
    app.register_blueprint(routes)


@app.teardown_appcontext
def close(_error: BaseException | None) -> None:
    if "database" in g:
        g.pop("database").close()


@app.errorhandler(HTTPException)
def refuse(error: HTTPException) -> tuple[Json, int]:
    return {"error": error.description}, error.code or 500


@app.errorhandler(broker.Refused)
@app.errorhandler(TimeoutError)
def not_done(error: Exception) -> tuple[Json, int]:
    """The client can only retry, so the reason goes to the log."""
    app.logger.error("%s", error)
    return {"error": "this does not work at the moment: try again"}, 503


@app.before_request
def limit_requests() -> None:
    """Each route counts separately: strangers can make a page ask for names, and it still needs tokens."""
    if request.path.startswith("/api/"):
        limits.REQUESTS.take(f"{request.endpoint} {session.get('user') or limits.address()}")


@app.get("/")
def page() -> Response:
    policy = f"default-src 'self'; connect-src 'self' {WEBSOCKET.replace(',', ' ')}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    return Response(render_template("index.html", brokers=WEBSOCKET), headers={"Content-Security-Policy": policy, "Cache-Control": "no-cache"})


@app.get("/<any('app.js', 'icon.svg', 'offline.js', 'style.css'):name>")
def asset(name: str) -> Response:
    return send_file(BUNDLE if name == "app.js" else PAGE / name)


if __name__ == "__main__":
    threading.Thread(target=jobs.run, daemon=True).start()
    waitress.serve(
        app,
        listen=os.environ.get("LISTEN", "127.0.0.1:8000"),
        threads=16,
        max_request_body_size=BODY_BYTES_MAX,
        trusted_proxy=PROXY,
        trusted_proxy_headers={"x-forwarded-for"},
    )
