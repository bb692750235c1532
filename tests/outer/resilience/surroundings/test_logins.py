"""Tokens, key sets and HTTP authenticators as other systems provide them."""

import contextlib
import time

import pytest

import packets
from kit import programs
from kit.cluster import Cluster
from kit.logins import SECRET, Service, rules, token
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.release

BAD_USER_NAME_OR_PASSWORD, SERVER_UNAVAILABLE = 0x86, 0x88


@contextlib.contextmanager
def taking_tokens(magpie, settings):
    cluster = Cluster(magpie, 1, settings=settings)
    (cluster.home / "jwt").write_text(SECRET)
    with cluster.configure({"auth.jwt_secret_file": cluster.home / "jwt"}):
        yield cluster.nodes[0]


@contextlib.contextmanager
def asking(magpie, service):
    with Cluster(magpie, 1, settings={"auth.http_url": service.url, "auth.http_cache": "0s"}) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def node(magpie):
    with taking_tokens(magpie, {"auth.jwt_audience": "mqtt"}) as node:
        yield node


def log_in(node, client, password):
    Client(node.mqtt, client, username="ann", password=password).close()


def expect_refusal(node, client, password, reason_code, why):
    with pytest.raises(packets.Closed, match=f"CONNACK {reason_code:#x}"):
        log_in(node, client, password)
    node.await_log(client, why)


def test_a_token_for_another_service_is_refused(node):
    log_in(node, "good", token({"aud": "mqtt"}))
    expect_refusal(node, "elsewhere", token({"aud": "shop"}), BAD_USER_NAME_OR_PASSWORD, "another service")


def test_the_start_and_check_config_warn_of_a_missing_audience(magpie):
    with taking_tokens(magpie, {}) as node:
        node.await_log("jwt_audience")
        assert "jwt_audience" in programs.run([magpie, "check-config"], env=node.defaults).stderr


def test_a_token_with_an_unknown_critical_extension_is_refused(node):
    """RFC 7515, 4.1.11."""
    unencoded = token({"aud": "mqtt"}, {"crit": ["b64"], "b64": True})
    expect_refusal(node, "extended", unencoded, BAD_USER_NAME_OR_PASSWORD, "crit")


def test_a_long_token_is_accepted_up_to_the_limit_of_rules(node):
    password = token({"aud": "mqtt", "acl": rules(600)})
    assert len(password) > 48_000
    log_in(node, "long", password)
    expect_refusal(node, "many", token({"aud": "mqtt", "acl": [{"topic": "a"}] * 2049}), BAD_USER_NAME_OR_PASSWORD, "2048 rules")


def test_a_key_set_that_hangs_delays_no_token_that_is_signed_with_the_secret(magpie):
    with Service() as hanging, taking_tokens(magpie, {"auth.jwks": hanging.url, "auth.jwt_audience": "mqtt"}) as node:
        slowest = 0
        # It is read again after ten seconds at most, and given up after five.
        for number in range(20):
            began = time.monotonic()
            log_in(node, f"client{number}", token({"aud": "mqtt"}))
            slowest = max(slowest, time.monotonic() - began)
            assert slowest < 3
            time.sleep(0.02)
    print(f"CONNACK after {slowest:.2f} s at most")


def test_an_authenticator_may_close_each_connection_that_is_used_again(magpie):
    with Service({"result": "allow"}) as service, asking(magpie, service) as node:
        for number in range(10):
            log_in(node, f"client{number}", "secret")
    assert all("user-agent: magpie/" in head for head in service.heads), f"no User-Agent: {service.heads[0]}"


def test_an_authenticator_may_send_many_rules_up_to_the_limit(magpie):
    with Service({"result": "allow", "acl": rules(1000)}) as service, asking(magpie, service) as node:
        log_in(node, "some", "secret")
        service.answer = {"result": "allow", "acl": rules(3000)}
        expect_refusal(node, "many", "secret", SERVER_UNAVAILABLE, "2048 rules")
        assert "does not answer" not in node.log.read_text()
