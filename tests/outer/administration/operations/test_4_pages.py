"""The dashboard, when each of its requests reaches another node."""

import contextlib

import pytest

from administration.dashboard.actions import sign_in
from administration.operations.devices import IDS
from administration.operations.operator import NAMES, PARTITIONS, Operator
from kit.browser import Page
from report import wait_until

pytestmark = pytest.mark.release


def test_the_dashboard_shows_the_whole_cluster(operator: Operator) -> None:
    with contextlib.closing(Page(f"http://127.0.0.1:{operator.balancer.http}/")) as page:
        page.open("overview")
        sign_in(page, operator.nodes[0].token)
        led = "[aria-label=Nodes] td[data-title='Partitions led']"
        wait_until("each node is shown with its partition", 30, lambda: page.lines(led) == ["1"] * len(NAMES), every=0.3)
        assert page.count("[aria-label=Partitions] tbody tr") == PARTITIONS + 1
        menu = page.evaluate("[...document.querySelectorAll('nav a')].map((link) => link.hash.slice(2))")
        assert "clients" in menu, f"the menu has {menu}"
        texts = {"clients": IDS[0], f"client/{IDS[0]}": "Authenticated by", "users": "ann", "user/eve": "chat/1", "rules": "news"}
        views = dict.fromkeys(menu, "") | texts
        for view, text in views.items():
            page.open(view)
            page.see(text)
            wait_until(f"{view} loads", 30, lambda: "Loading" not in page.text())
            assert page.lines("main .note.bad:visible") == [], view
        assert page.errors() == []
    print(f"{len(views)} pages")
