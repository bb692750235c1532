"""The dashboard of a node without an API token, as the Debian package has it."""

import contextlib

import pytest

from administration.dashboard.actions import sign_in
from kit.browser import Page
from kit.cluster import CALM, Cluster
from report import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.long]


def test_chats_close_the_cluster_and_the_first_key_closes_the_dashboard(magpie):
    cluster = Cluster(magpie, 1, CALM).without_token()
    [node] = cluster.nodes
    node.arguments.remove("--allow-anonymous")

    def answer(button):
        page.press(button)
        wait_until("the dialog closes", 30, lambda: page.count("dialog") == 0)

    with cluster, contextlib.closing(Page(f"http://127.0.0.1:{node.http}/", "body")) as page:
        node.ctl("user", "add", "ann", stdin="secret\n")
        page.open("history")
        page.press("Add a rule")
        page.fill("Topic filter", "chat/+")
        page.tick("The topics are chats")
        answer("Add")
        [rule] = node.api.get("/history-rules")["rules"]
        assert rule["chats"] and rule["user_bytes_per_day"] > 0
        page.open("rules")
        page.press("Remove rule 1")
        page.see("This is the last rule")
        answer("Remove the rule")
        assert node.api.get("/acl")["rules"] == []

        page.open("keys")
        page.press("Add a key")
        page.fill("Name", "first")
        page.choose("Scope", "admin: everything")
        page.press("Add")
        page.see("Copy the key now")
        page.evaluate("import('/dashboard/api.js').then((api) => api.ask('status')).catch((error) => error.status)")
        key = page.value("Key")
        page.press("Done")
        sign_in(page, key)
        page.press("Revoke first")
        page.press("Revoke")
        page.see("is that of an administrator")
        page.press("Continue")
        wait_until("the key is removed", 30, lambda: node.ctl_json("api-key", "list")["keys"] == [])
