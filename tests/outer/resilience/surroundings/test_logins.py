"""What a node is told from outside: tokens, answers of a login service, files, and what it tells monitoring."""

import subprocess
import time

import surroundings_files
import surroundings_metrics
from kit.logins import SECRET, Service, rules, token
from nodes import Cluster
from packets import CONNACK, Raw, connect
from report import check

BAD_USER_NAME_OR_PASSWORD, SERVER_UNAVAILABLE = 0x86, 0x88


class Login:
    """One node that asks others who its clients are."""

    def __init__(self, magpie, **settings):
        self.cluster = Cluster(magpie, 1)
        self.node = self.cluster.nodes[0]
        (self.cluster.home / "jwt").write_text(SECRET)
        self.node.environment = {f"MAGPIE_AUTH__{key.upper()}": value for key, value in settings.items()}

    def with_secret(self):
        """Takes tokens that are signed with it."""
        self.node.environment["MAGPIE_AUTH__JWT_SECRET_FILE"] = str(self.cluster.home / "jwt")
        return self

    def __enter__(self):
        self.cluster.__enter__()
        return self

    def __exit__(self, *error):
        self.cluster.__exit__(*error)

    def code(self, client, password, username="ann"):
        """The reason code of CONNACK."""
        raw = Raw(self.node.mqtt, connect(client, username=username, password=password))
        try:
            return raw.expect(CONNACK)[1]
        finally:
            raw.close()

    def is_refused(self, client, password, reason_code, why):
        """With this code, and the log says why."""
        code = self.code(client, password)
        check(code == reason_code, f"{client}: {code:#x} in place of {reason_code:#x}")
        told = [line for line in self.node.log.read_text().splitlines() if client in line and why in line]
        check(told, f"the log does not say {why!r} of {client}:\n{self.node.log_tail()}")


def another_service(magpie):
    with Login(magpie, jwt_audience="mqtt").with_secret() as login:
        check(login.code("good", token({"aud": "mqtt"})) == 0, "a good token is refused")
        login.is_refused("elsewhere", token({"aud": "shop"}), BAD_USER_NAME_OR_PASSWORD, "another service")


def extension(magpie):
    """RFC 7515, 4.1.11: one that must be understood, and is not."""
    with Login(magpie, jwt_audience="mqtt").with_secret() as login:
        unencoded = token({"aud": "mqtt"}, {"crit": ["b64"], "b64": True})
        login.is_refused("extended", unencoded, BAD_USER_NAME_OR_PASSWORD, "crit")


def long_token(magpie):
    """Of a user in many groups."""
    with Login(magpie, jwt_audience="mqtt").with_secret() as login:
        long = token({"aud": "mqtt", "acl": rules(600)})
        check(len(long) > 48_000, f"only {len(long)} bytes")
        check(login.code("long", long) == 0, "a long token is refused")
        login.is_refused("many", token({"aud": "mqtt", "acl": [{"topic": "a"}] * 2049}), BAD_USER_NAME_OR_PASSWORD, "2048 rules")
    return f"one of {len(long)} bytes is taken"


def audience(magpie):
    """That tokens for anybody are taken is said, at the start and by `check-config`."""
    with Login(magpie).with_secret() as login:
        log = login.node.log.read_text()
        check("jwt_audience" in log, f"the log does not warn:\n{log}")
        checked = subprocess.run([str(magpie), "check-config"], env=login.node.environment, capture_output=True, text=True, check=False)
    check(checked.returncode == 0 and "jwt_audience" in checked.stderr, f"check-config does not warn: {checked}")


def key_set(magpie):
    """Its host takes connections and says nothing. Tokens that are signed with the secret do not need it."""
    with Service() as hanging, Login(magpie, jwks=hanging.url, jwt_audience="mqtt").with_secret() as login:
        slowest = 0
        # It is read again after ten seconds at most, and given up after five.
        for number in range(20):
            began = time.monotonic()
            check(login.code(f"client{number}", token({"aud": "mqtt"})) == 0, "a good token is refused")
            slowest = max(slowest, time.monotonic() - began)
            check(slowest < 3, f"CONNACK after {slowest:.1f} s")
            time.sleep(0.02)
    return f"CONNACK after {slowest:.2f} s at most"


def closed_connection(magpie):
    """The login service closes each connection when it is used again."""
    with Service({"result": "allow"}) as service, Login(magpie, http_url=service.url, http_cache="0s") as login:
        for number in range(10):
            code = login.code(f"client{number}", "secret")
            check(code == 0, f"client {number} is refused with {code:#x}:\n{login.node.log_tail()}")
    check(all("user-agent: magpie/" in head for head in service.heads), f"no User-Agent: {service.heads[0]}")


def many_rules(magpie):
    """The login service lets a user in who is in many groups, and one who is in too many."""
    with Service({"result": "allow", "acl": rules(1000)}) as service, Login(magpie, http_url=service.url, http_cache="0s") as login:
        code = login.code("some", "secret")
        check(code == 0, f"refused with {code:#x}:\n{login.node.log_tail()}")
        service.answer = {"result": "allow", "acl": rules(3000)}
        login.is_refused("many", "secret", SERVER_UNAVAILABLE, "2048 rules")
        log = login.node.log.read_text()
        check("does not answer" not in log, f"the service is said to be silent:\n{log}")


# By name: each takes the binary, and raises when something does not hold.
CASES = {
    "logins: a token for another service": another_service,
    "logins: tokens for anybody": audience,
    "logins: a token with an extension": extension,
    "logins: a long token": long_token,
    "logins: a key set that hangs": key_set,
    "logins: a service that closes connections": closed_connection,
    "logins: a service that sends many rules": many_rules,
    **surroundings_metrics.CASES,
    **surroundings_files.CASES,
}
