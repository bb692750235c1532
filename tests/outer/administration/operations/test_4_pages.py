"""The dashboard, when each of its requests reaches another node."""

import contextlib

from dashboard_keys import sign_in
from kit.browser import Page
from operations.devices import IDS
from operations.rig import NAMES, PARTITIONS, Rig, equal
from report import check, wait_until


def dashboard(rig: Rig) -> str:
    with contextlib.closing(Page(f"http://127.0.0.1:{rig.balancer.http}/")) as page:
        page.open("overview")
        sign_in(page, rig.nodes[0].token)
        led = "[aria-label=Nodes] td[data-title='Partitions led']"
        wait_until("each node is shown with its partition", 30, lambda: page.lines(led) == ["1"] * len(NAMES), every=0.3)
        equal(page.count("[aria-label=Partitions] tbody tr"), PARTITIONS + 1)
        menu = page.evaluate("[...document.querySelectorAll('nav a')].map((link) => link.hash.slice(2))")
        check("clients" in menu, f"the menu has {menu}")
        texts = {"clients": IDS[0], f"client/{IDS[0]}": "Authenticated by", "users": "ann", "user/eve": "chat/1", "rules": "news"}
        views = dict.fromkeys(menu, "") | texts
        for view, text in views.items():
            page.open(view)
            page.see(text)
            wait_until(f"{view} loads", 30, lambda: "Loading" not in page.text())
            equal((view, page.lines("main .note.bad:visible")), (view, []))
        equal(page.errors(), [])
    return f"{len(views)} pages"


STEPS = {"the dashboard shows the whole cluster": dashboard}
