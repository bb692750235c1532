"""Debian's Glewlwyd as an OpenID Connect provider on loopback, with its database in a directory of the test."""

import contextlib
import hashlib
import secrets
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs, urlencode, urlsplit

from kit import programs
from kit.api import Http, Json, Response
from kit.browser import Page
from kit.logins import encoded
from kit.ports import can_connect, free_ports
from report import check

SCHEMA = Path("/usr/share/dbconfig-common/data/glewlwyd/install/sqlite3")
SHARE = Path("/usr/share/glewlwyd")
# The schema gives the provider's administrator this password.
PASSWORD = "password"
CONFIGURATION = """
port={port}
bind_address="127.0.0.1"
external_url="http://127.0.0.1:{port}"
api_prefix="api"
login_url="login.html"
allow_origin="{origin}"
cookie_secure=0
log_mode="console"
log_level="INFO"
static_files_path="{home}/webapp/"
static_files_mime_types=(
  {{extension=".html" mime_type="text/html"}}, {{extension=".css" mime_type="text/css"}}, {{extension=".json" mime_type="application/json"}}
)
user_module_path="/usr/lib/glewlwyd/user"
client_module_path="/usr/lib/glewlwyd/client"
user_auth_scheme_module_path="/usr/lib/glewlwyd/scheme"
plugin_module_path="/usr/lib/glewlwyd/plugin"
database={{type="sqlite3" path="{home}/glewlwyd.db"}}
"""


class Provider:
    """Only pages of `origin` may call the provider, and all clients redirect to that origin. Public clients must use PKCE."""

    def __init__(self, home: Path, origin: str) -> None:
        self.home = home
        self.redirect_uri = f"{origin}/"
        self.http = Http("127.0.0.1", free_ports(1))
        self.issuer = f"http://127.0.0.1:{self.http.port}/api/oidc"
        self.stack = contextlib.ExitStack()
        (home / "glewlwyd.conf").write_text(CONFIGURATION.format(port=self.http.port, home=home, origin=origin))
        # The server follows no symbolic link out of this directory, and the package's link to config.json leads to a directory.
        shutil.copytree(SHARE / "webapp", home / "webapp", ignore=shutil.ignore_patterns("config.json"))
        shutil.copy(SHARE / "templates/config.json", home / "webapp")
        with contextlib.closing(sqlite3.connect(home / "glewlwyd.db")) as database:
            database.executescript(SCHEMA.read_text())
        key = programs.output(["openssl", "genrsa", "2048"])
        self.plugin: Json = {
            "iss": self.issuer, "jwt-type": "rsa", "jwt-key-size": "256", "key": key, "cert": programs.output(["openssl", "rsa", "-pubout"], stdin=key),
            "jwks-show": True, "auth-type-code-enabled": True, "auth-type-refresh-enabled": True, "pkce-allowed": True, "pkce-required": True,
            "access-token-duration": 3600, "subject-type": "public", "allowed-scope": ["openid"], "email-claim": "mandatory",
            "claims": [{"name": "groups", "user-property": "groups", "type": "string", "mandatory": True}],
        }

    def start(self) -> None:
        program = self.stack.enter_context(programs.running(["glewlwyd", f"--config-file={self.home}/glewlwyd.conf"], self.home / "glewlwyd.log"))
        program.wait_until("the provider listens", lambda: can_connect(self.http.port))

    def close(self) -> None:
        self.stack.close()

    def register(self, clients: list[str], groups_by_user: dict[str, list[str]]) -> None:
        """Adds public clients, and users who have consented to all of them."""
        users = self.call("admin", "GET", "/mod/user/database").json
        users["parameters"]["data-format"]["groups"] = {"multiple": True, "read": True, "write": True}
        self.call("admin", "PUT", "/mod/user/database", users)
        self.call("admin", "PUT", "/mod/user/database/reset")
        self.call("admin", "POST", "/mod/plugin/", {"module": "oidc", "name": "oidc", "parameters": self.plugin})
        for client in clients:
            self.call("admin", "POST", "/client/", {
                "client_id": client, "confidential": False, "redirect_uri": [self.redirect_uri], "authorization_type": ["code"],
            })
        for user, groups in groups_by_user.items():
            self.call("admin", "POST", "/user/", {
                "username": user, "password": PASSWORD, "email": f"{user}@example.com", "groups": groups, "scope": ["openid", "g_profile"],
            })
            for client in clients:
                self.call(user, "PUT", f"/auth/grant/{client}", {"scope": "openid"})

    def call(self, user: str, method: str, route: str, body: Json | None = None, status: int = 200) -> Response:
        """Sends a request in a new session of the user."""
        login = self.http.request("POST", "/api/auth/", {"username": user, "password": PASSWORD})
        check(login.status == 200, f"the provider refuses {user} with {login.status}")
        response = self.http.request(method, f"/api{route}", body, {"Cookie": login.headers["Set-Cookie"].partition(";")[0]})
        check(response.status == status, f"the provider answers {method} {route} with {response.status}: {response.text}")
        return response

    def id_token(self, user: str, client: str) -> str:
        """Follows the authorization code flow as another program would."""
        verifier = secrets.token_urlsafe(32)
        common = {"client_id": client, "redirect_uri": self.redirect_uri}
        query = common | {"response_type": "code", "scope": "openid", "nonce": secrets.token_hex(16), "g_continue": ""}
        query |= {"code_challenge": encoded(hashlib.sha256(verifier.encode()).digest()).decode(), "code_challenge_method": "S256"}
        address = self.call(user, "GET", f"/oidc/auth?{urlencode(query)}", status=302).headers["Location"]
        form = common | {"grant_type": "authorization_code", "code": parse_qs(urlsplit(address).query)["code"][0], "code_verifier": verifier}
        return self.http.request("POST", "/api/oidc/token", urlencode(form).encode(), {"Content-Type": "application/x-www-form-urlencoded"}).json["id_token"]

    @contextlib.contextmanager
    def issuing_tokens_for(self, seconds: int) -> Iterator[None]:
        def configure(parameters: Json) -> None:
            self.call("admin", "PUT", "/mod/plugin/oidc", {"module": "oidc", "name": "oidc", "parameters": parameters})
            self.call("admin", "PUT", "/mod/plugin/oidc/reset")

        configure(self.plugin | {"access-token-duration": seconds})
        try:
            yield
        finally:
            configure(self.plugin)


def log_in(page: Page, user: str) -> None:
    """Completes the provider's own login page."""
    page.fill("Login", user)
    page.fill("Password", PASSWORD)
    page.press("OK")
    confirm(page)


def confirm(page: Page) -> None:
    """Returns to the client from the page that the provider shows to a user with a session."""
    page.click("button[title='Continue to client application']")
