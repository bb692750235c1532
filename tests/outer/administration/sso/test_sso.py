"""One node trusts the same provider for operators and for MQTT clients, with a different client and audience for each."""

import contextlib
import json
from dataclasses import replace

import pytest

import packets
from administration.dashboard.actions import sign_in
from administration.sso.provider import Provider, confirm, log_in
from kit import manual
from kit.browser import Page
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.long]

DASHBOARD, CHAT = "magpie-dashboard", "chat-app"
GROUPS = {"anna": ["support", "admins"], "ben": ["support"], "carol": ["sales"]}
SIGN_ON = "Use single sign-on"


@pytest.fixture(scope="module")
def cluster(magpie):
    """The fixture `node` starts it, because the provider and the node need each other's address."""
    cluster = Cluster(magpie, 1, CALM)
    with cluster.keeping_home():
        yield cluster


@pytest.fixture(scope="module")
def provider(cluster):
    with contextlib.closing(Provider(cluster.home, f"http://127.0.0.1:{cluster.nodes[0].http}")) as provider:
        provider.start()
        provider.register([DASHBOARD, CHAT], GROUPS)
        yield provider


@pytest.fixture(scope="module")
def node(cluster, provider):
    """The node has the guide's settings, except for the issuer."""
    (cluster.home / "magpie.toml").write_text(manual.blocks("guides/single-sign-on.md", "toml")[0])
    cluster.configure({
        "config": cluster.home / "magpie.toml", "audit_log": cluster.home / "audit.log", "sso.issuer": provider.issuer,
        "auth.jwks": f"{provider.issuer}/jwks", "auth.jwt_issuer": provider.issuer, "auth.jwt_audience": CHAT, "auth.jwt_username_claim": "email",
    })
    with cluster:
        yield cluster.nodes[0]


@pytest.fixture
def page(node, provider):
    """A new browser, which has no session at the provider."""
    with contextlib.closing(Page(provider.redirect_uri, "body")) as page:
        yield page
        assert page.errors() == []


def sign_on(page, user):
    page.open("users")
    page.press(SIGN_ON)
    log_in(page, user)


def kept_token(page):
    return page.evaluate("sessionStorage.getItem('magpie-token')")


def await_audit(cluster, **fields):
    def has_line():
        lines = (cluster.home / "audit.log").read_text().split("\n")[:-1]
        return any(fields.items() <= json.loads(line).items() for line in lines)

    wait_until(f"the audit log has {fields}", 30, has_line)


def test_an_administrator_signs_on_and_the_audit_log_names_the_person(page, cluster, node, provider):
    sign_on(page, "anna")
    page.see("sso:anna@example.com (admin)")
    assert page.evaluate("location.href") == f"{provider.redirect_uri}#/users", "the page returns to its view, without the code in its address"
    page.press("Add a user")
    page.fill("Name", "meter")
    page.fill("Password", "correct-horse")
    page.press("Add")
    await_audit(cluster, event="change", action="user.add", target="meter", key="sso:anna@example.com", outcome="done")
    page.reload()
    page.see("meter")

    node.ctl("user", "add", "valve", stdin="correct-horse\n", variables={"MAGPIE_API_TOKEN": kept_token(page)})
    await_audit(cluster, event="change", action="user.add", target="valve", key="sso:anna@example.com", outcome="done")


def test_a_person_with_the_scope_read_can_change_nothing(page, cluster, node):
    sign_on(page, "ben")
    page.see("sso:ben@example.com (read-only)")
    page.see("Refresh")
    assert "Add a user" not in page.text()
    api = replace(node.api, token=kept_token(page))
    before = api.get("/users")
    refusal = api.call("POST", "/users/ben", {"password": "correct-horse"}, status=403)
    assert "needs the scope admin" in refusal["error"]
    assert api.get("/users") == before
    await_audit(cluster, event="refused", user="sso:ben@example.com", why="outside the scope of the API key")


def test_a_person_without_a_mapped_group_is_refused(page, cluster):
    sign_on(page, "carol")
    page.see('"carol@example.com" has used single sign-on, but')
    page.see('"sales"')
    page.see("sso.scopes")
    assert kept_token(page) is None and page.count("nav a") == 0
    await_audit(cluster, event="refused", user="carol@example.com", why="the token has no group that sso.scopes lists")


def test_the_login_explains_that_the_page_needs_https(page):
    page.open("users")
    # Browsers count every address on loopback as secure.
    page.evaluate("Object.defineProperty(window, 'isSecureContext', { value: false }).name")
    page.press(SIGN_ON)
    page.see("Single sign-on needs HTTPS.")


def test_a_chat_token_opens_mqtt_but_not_the_api(node, provider):
    """Both tokens are the administrator's and have her groups, so only the audience can be the reason."""
    for_chat, for_dashboard = (provider.id_token("anna", client) for client in (CHAT, DASHBOARD))
    with contextlib.closing(Client(node.mqtt, "phone", username="anna@example.com", password=for_chat)):
        assert replace(node.api, token=for_dashboard).get("/whoami")["scope"] == "admin"
        assert "for another service (aud)" in replace(node.api, token=for_chat).call("GET", "/whoami", status=401)["error"]
    with pytest.raises(packets.Closed, match="CONNACK 0x86"):
        Client(node.mqtt, "phone", username="anna@example.com", password=for_dashboard)


def test_an_expired_token_signs_out_and_the_button_signs_on_again(page, node, provider):
    sign_on(page, "anna")
    page.see("sso:anna@example.com (admin)")
    with provider.issuing_tokens_for(1):
        api = replace(node.api, token=provider.id_token("anna", DASHBOARD))
    wait_until("the token is refused", 60, lambda: "the token has expired" in api.attempt("GET", "/whoami").text)
    page.evaluate(f"sessionStorage.setItem('magpie-token', '{api.token}'); location.hash = '#/clients'")
    page.see("You were signed out")
    page.press(SIGN_ON)
    confirm(page)
    page.see("sso:anna@example.com (admin)")


def test_api_keys_work_while_the_provider_is_down(page, cluster, node, provider):
    person = replace(node.api, token=provider.id_token("anna", DASHBOARD))
    key = node.ctl("api-key", "add", "on-call", "--scope", "admin", variables={"MAGPIE_API_TOKEN": person.token}).stdout.strip()
    provider.close()
    assert person.get("/whoami")["name"] == "sso:anna@example.com", "the node still has the provider's keys"

    cluster.crash()
    assert "use an API key" in person.call("GET", "/whoami", status=503)["error"]
    replace(node.api, token=key).publish("news/1")
    page.open("overview")
    page.see("The node cannot reach the provider of single sign-on.")
    sign_in(page, key)
    page.see("on-call (admin)")

    provider.start()
    wait_until("the node accepts the token again", 60, lambda: person.attempt("GET", "/whoami").status == 200)
