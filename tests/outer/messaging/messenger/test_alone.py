"""The functions of docs/tutorials/messenger.md's service, with a stand-in for the broker that fails as it is told: what fails can be done again."""

import json
from pathlib import Path
from unittest.mock import patch

import jwt
import pytest

from kit import webhook
from kit.messenger_page import PASSWORD
from messaging.messenger.modules import Example, Login

pytestmark = [pytest.mark.default, pytest.mark.story]


class Broker:
    """Notes what it is asked, and does it, except for the answers that are in `failures`: (method, part of the path, status, answer), each for one request."""

    def __init__(self):
        self.asked, self.failures = [], []

    def answer(self, request, body):
        method, path = request.command, request.path
        self.asked.append((method, path.removeprefix("/api/v1"), json.loads(body or "{}")))
        for failure in self.failures:
            if failure[0] == method and failure[1] in path:
                self.failures.remove(failure)
                return failure[2:]
        return 200, {"memberships": [], "next": None, "refused": [], "warning": None}

    def times(self, method, part):
        return sum(method == one[0] and part in one[1] for one in self.asked)


@pytest.fixture(scope="module")
def broker():
    return Broker()


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("alone")


@pytest.fixture(scope="module")
def example(home, broker):
    with webhook.serving(broker.answer) as url:
        yield Example(home, home / "alone.db", url.removesuffix("/"))


@pytest.fixture(scope="module")
def anna(example):
    return sign_up(example, "anna")


@pytest.fixture(scope="module")
def ben(example):
    return sign_up(example, "ben")


@pytest.fixture(scope="module")
def chat(anna):
    return anna("POST", "/api/chats", 200, name="chat")["id"]


def sign_up(example, name):
    login = Login(example)
    login("POST", "/api/users", 200, name=name, password=PASSWORD)
    return login


def test_a_change_of_members_that_fails_at_the_broker_can_be_repeated(broker, anna, ben, chat):
    path = f"/api/chats/{chat}"
    for method, part in (("DELETE", "messages/1"), ("POST", "members")):
        ben(method, f"{path}/{part}", 404, names=["ben"])

    def add(status, *failures):
        """The chat is on the second page of Anna's memberships."""
        broker.asked.clear()
        broker.failures = [
            ("GET", "/users/anna/memberships?limit=1000&after=a%2Fb", 200, {"memberships": [{"filter": f"chat/{chat}"}], "next": None}),
            ("GET", "/users/anna/memberships", 200, {"memberships": [{"filter": "chat/0"}], "next": "a/b"}),
            *failures,
        ]
        anna("POST", f"{path}/members", status, names=["ben"])

    add(200, ("POST", "/memberships", 503, {"error": "not confirmed"}))
    assert broker.times("POST", "/memberships") == 2, "an unconfirmed change is not repeated"
    add(409, ("POST", "/memberships", 200, {"refused": [{"user": "ben", "error": "too many memberships"}], "warning": None}))
    add(503, ("POST", "/memberships", 401, {"error": "unknown key"}))
    broker.failures = [("POST", "/memberships", 401, {"error": "unknown key"})]
    ben("DELETE", f"{path}/members/me", 503)
    ben("DELETE", f"{path}/members/me", 200)


def test_a_token_carries_only_the_identity(anna: Login) -> None:
    token = jwt.decode(anna("POST", "/api/token", 200, client=None)["token"], options={"verify_signature": False})
    assert token.keys() == {"sub", "client", "aud", "iat", "exp"}


def test_two_users_have_one_direct_chat(broker: Broker, anna: Login, ben: Login) -> None:
    broker.asked.clear()
    anna("POST", "/api/chats", 404, name="@nobody")
    assert not broker.asked, f"a chat with an unknown user causes {broker.asked}"
    ids = {anna("POST", "/api/chats", 200, name="@ben")["id"], ben("POST", "/api/chats", 200, name="@anna")["id"]}
    added = {(one["user"], one["filter"]) for *_, body in broker.asked for one in body.get("add", [])}
    assert ids == {"anna:ben"} and added == {("anna", "chat/anna:ben"), ("ben", "chat/anna:ben")}, f"the chats are {ids}, with {added}"
    broker.failures = [("POST", "/memberships", 200, {"refused": [{"user": "ben", "error": "memberships_max"}], "warning": None})]
    assert anna("POST", "/api/chats", 409, name="@ben") == {"error": "ben cannot join any more chats"}
    assert {"user": "anna", "filter": "chat/anna:ben"} in broker.asked[-1][2].get("remove", []), "anna writes to nobody"
    broker.failures = [("GET", "/users/anna/memberships", 200, {"memberships": [{"filter": "chat/anna:ben"}], "next": None})]
    broker.asked.clear()
    anna("POST", "/api/chats/anna:ben/members", 404, names=["anna"])
    assert not broker.asked, f"adding to a one-to-one chat causes {broker.asked}"
    broker.failures = []


def test_a_client_id_and_a_push_address_belong_to_one_user(example: Example, anna: Login, ben: Login) -> None:
    def phones() -> list[tuple[str, str]]:
        return example.rows("SELECT address, user FROM push_addresses")

    client = ben("POST", "/api/token", 200, client=None)["client"]
    assert ben("POST", "/api/token", 200, client=client)["client"] == client, "a device does not keep its client id"
    assert anna("POST", "/api/token", 200, client=client)["client"] != client, "a user gets a token for another's client id"
    for user in (anna, ben):
        user("PUT", "/api/push", 200, address="phone")
    anna("POST", "/api/logout", 200)
    assert phones() == [("phone", "ben")], f"the phones are {phones()}"
    ben("POST", "/api/logout", 200)
    assert not phones(), "a phone is notified after its logout"


def test_the_limits_apply_to_each_user(example: Example, broker: Broker) -> None:
    limits = example.limits
    eve, cem = (sign_up(example, name) for name in ("eve", "cem"))
    cem("PUT", "/api/push", 200, address="cem")
    for number in range(limits.PHONES_MAX + 1):
        eve("PUT", "/api/push", 200, address=str(number))
    phones = {address for address, in example.rows("SELECT address FROM push_addresses")}
    assert phones == {"cem", *map(str, range(1, limits.PHONES_MAX + 1))}, f"the phones are {phones}"

    def add(inviter: Login, name: str, status: int) -> None:
        """Eve has already added Cem to another chat."""
        broker.asked.clear()
        broker.failures = [
            ("GET", "/memberships", 200, {"memberships": [{"filter": "chat/2"}], "next": None}),
            ("GET", "/users/cem/memberships", 200, {"memberships": [{"filter": "chat/1", "data": '{"added_by": "eve"}'}], "next": None}),
        ]
        inviter("POST", "/api/chats/2/members", status, names=[name])
        assert broker.times("POST", "/memberships") == (status == 200), f"{status} comes with {broker.asked}"
        broker.failures = []

    with patch.multiple(limits, INVITATIONS=limits.Rate("", 2, 3600), INVITATIONS_OF_ONE_USER_MAX=1, BLOCKS_MAX=1, LOGINS_MAX=2):
        add(eve, "cem", 409)
        add(eve, "anna", 200)
        add(eve, "ben", 429)
        add(cem, "anna", 200)
        add(example.log_in("anna"), "cem", 200)
        for user, name, status in ((eve, "eve", 400), (eve, "nobody", 404), (eve, "anna", 200), (eve, "ben", 409), (cem, "ben", 200)):
            user("PUT", f"/api/blocks/{name}", status)
        logins = [example.log_in("ben") for _ in range(3)]
        assert [login.attempt("GET", "/api/blocks").status_code for login in logins] == [410, 200, 200]
    for rate in ("GROUPS", "REQUESTS"):
        with patch.object(limits, rate, limits.Rate("", 1, 3600)) as limited:
            for user, status in ((eve, 200), (eve, 429), (cem, 200)):
                user("POST", "/api/chats", status, name="group")
            limited.ends = 0
            eve("POST", "/api/chats", 200, name="group")


def test_a_job_that_fails_is_retried_and_delays_no_other(example: Example, broker: Broker) -> None:
    example.run_jobs()
    for name in ("anna", "anna", "ben"):
        example.log_in(name)("DELETE", "/api/logins/others", 200)
    broker.asked.clear()
    broker.failures = [("DELETE", "/users/anna/tokens", 401, {"error": "unknown key"})]
    with patch.object(example.jobs, "RETRY_S", 0):
        for expected in ([1, 1], [2, 1], [2, 1]):
            example.run_jobs()
            assert [broker.times("DELETE", f"/users/{name}/tokens") for name in ("anna", "ben")] == expected


def test_a_job_that_is_refused_for_good_waits_for_the_moderator(example: Example, broker: Broker, capsys: pytest.CaptureFixture[str]) -> None:
    with example.db() as db:
        example.jobs.add(db, example.jobs.delete_message, "1", "2")
    broker.asked.clear()
    broker.failures = [("POST", "/publish", 404, {"error": "name the original"})]
    with patch.object(example.jobs, "RETRY_S", 0):
        example.run_jobs()
        example.run_jobs()
    assert broker.times("POST", "/publish") == 1
    example.moderate.main(["reports"])
    assert "name the original" in capsys.readouterr().out
    example.moderate.main(["retry"])
    example.run_jobs()
    assert broker.times("POST", "/publish") == 2 and not example.rows("SELECT * FROM jobs WHERE error IS NOT NULL")


def test_sign_ups_and_logins_are_limited_by_network(example: Example) -> None:
    """The first two addresses are in one network. The third gets the name that the second was refused."""
    for rate, path in (("SIGN_UPS", "/api/users"), ("PASSWORDS", "/api/login")):
        with patch.object(example.limits, rate, example.limits.Rate("", 1, 3600)):
            for name, address, status in (("dan", "2001:db8::1", 200), ("fay", "2001:db8::2", 429), ("fay", "192.0.2.1", 200)):
                answer = example.service.app.test_client().post(path, json={"name": name, "password": PASSWORD}, environ_base={"REMOTE_ADDR": address})
                assert answer.status_code == status, f"{path} from {address} gets {answer.status_code}, and not {status}"


def test_a_lost_database_gives_no_old_chat_or_name_to_a_stranger(home: Path, broker: Broker, example: Example, chat: str) -> None:
    """The broker still has the users' chats."""
    for file in home.glob("alone.db*"):
        file.unlink()
    stranger = sign_up(example, "stranger")
    assert stranger("POST", "/api/chats", 200, name="chat")["id"] != chat, "a new group has the topic of an old one"
    broker.failures = [("GET", "/users/anna/memberships", 200, {"memberships": [{"filter": f"chat/{chat}"}], "next": None})]
    stranger("POST", "/api/users", 409, name="anna", password=PASSWORD)
