import contextlib
import json
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kit import ROOT, programs
from kit.api import Api, Http
from kit.browser import Page
from kit.cluster import CALM, Cluster
from kit.logins import token
from kit.ports import free_ports
from messaging.browsers import webkit
from messaging.browsers.webkit import WebKit
from report import wait_until

pytestmark = pytest.mark.browser

LIBRARY = ROOT / "crates/chat-js"


@dataclass(frozen=True)
class Site:
    url: str
    mqtt_url: str
    api: Api

    def start(self, page: WebKit | Page, user: str, is_online: bool = True) -> None:
        self.api.join([(user, f"chat/{user}")])
        page.evaluate(f"app.start(...{json.dumps([self.mqtt_url, user, token_of(user) if is_online else False])})")
        reaches(page, "online" if is_online else "offline")

    def texts(self, user: str) -> list[str]:
        return [message["payload"] for message in reversed(self.api.messages(f"chat/{user}")["messages"])]


def token_of(user: str) -> str:
    return token({"sub": user, "exp": int(time.time()) + 3600})


def reaches(page: WebKit | Page, state: str) -> None:
    wait_until(f"the client is {state}", 30, lambda: page.evaluate("app.state()") == state)


def go_back(safari: WebKit) -> None:
    safari.back()
    assert safari.evaluate("app.isRestored"), "the page was not in the back-forward cache"


@pytest.fixture(scope="module")
def site(magpie: Path) -> Iterator[Site]:
    cluster = Cluster(magpie, 1, CALM).with_chats()
    [listener] = cluster.listen("ws")
    pages = cluster.home / "pages"
    bundle = ["--bundle", f"--alias:@magpiemq/chat={LIBRARY}/src/index.ts", f"--outfile={pages}/page.js"]
    programs.run([LIBRARY / "node_modules/.bin/esbuild", Path(__file__).with_name("page.mjs"), *bundle])
    for name in ("index", "other"):
        (pages / f"{name}.html").write_text('<!doctype html><script src="page.js"></script>')
    port = free_ports(1)
    serve = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "--directory", pages, port]
    with cluster, programs.running(serve, cluster.home / "pages.log") as server:
        server.wait_until("the pages are served", lambda: Http("127.0.0.1", port, seconds=3).request("GET", "/").status == 200)
        api = cluster.nodes[0].api
        api.keep_history()
        yield Site(f"http://127.0.0.1:{port}/", listener.url, api)


@pytest.fixture
def safari(site: Site, tmp_path: Path) -> Iterator[WebKit]:
    with webkit.started(tmp_path) as window:
        window.go(site.url)
        yield window


@pytest.mark.parametrize("is_adopted", [True, False], ids=["adopted", "left"])
def test_after_back_an_unsent_message_is_published_once(site: Site, safari: WebKit, is_adopted: bool) -> None:
    user = f"back-{is_adopted}"
    site.start(safari, user, is_online=False)
    safari.evaluate("app.chat.send('once').then(() => null)")
    safari.go(f"{site.url}other.html")
    if is_adopted:
        site.start(safari, user)
        wait_until("the other page publishes the message", 30, lambda: site.texts(user) == ["once"])
        # The chat list would otherwise show the message to the restored page.
        site.api.publish(f"chat/{user}", "reply")
    go_back(safari)
    safari.evaluate(f"app.token = '{token_of(user)}'; app.client.reconnect(); app.chat.send('next').then(({{ published }}) => published)")
    assert site.texts(user) == (["once", "reply", "next"] if is_adopted else ["once", "next"])
    # The restored page writes the cache again.
    wait_until("the store has the message", 30, lambda: "next" in safari.evaluate(f"app.store.load('1/{user}/cache/').then((it) => JSON.stringify([...it]))"))


def test_back_does_not_undo_a_logout(site: Site, safari: WebKit) -> None:
    site.start(safari, "leaver")
    safari.go(f"{site.url}other.html")
    safari.evaluate("app.store.clear()")
    go_back(safari)
    site.api.publish("chat/leaver", "secret")
    reaches(safari, "closed")
    assert safari.evaluate("app.client.chats.get()") == []
    assert safari.evaluate("app.stored()") == []


def test_a_frozen_tab_does_not_delay_a_logout_in_chromium(site: Site) -> None:
    with contextlib.closing(Page(site.url)) as page:
        for tab in (0, 1):
            page.tab(tab)
            page.open("")
            site.start(page, "frozen")
        # As in an app, the tab pauses when it is hidden.
        page.evaluate("app.client.pause()")
        page.freeze()
        page.tab(0)
        # The read shows that nothing waits behind the deletion.
        logout = "app.store.clear().then(app.stored)"
        assert page.evaluate(f"Promise.race([{logout}, new Promise((resolve) => setTimeout(resolve, 30000, 'blocked'))])") == []
        page.tab(1)
        page.wake()
        reaches(page, "closed")
        assert page.evaluate("app.stored()") == []
