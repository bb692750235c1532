"""Makes the pictures of the dashboard, with a cluster of its own and a small fleet of sensors."""

import contextlib
import json
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import packets
from administration.dashboard.actions import sign_in
from kit import pictures
from kit.browser import Page
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.browser

# The charts of a real picture need five minutes of traffic.
TRAFFIC_S = 310 if pictures.ARE_WRITTEN else 0
VANS = 48


def drive(nodes, stop):
    """The vans report at a rate that rises and falls, and a backend receives their positions."""
    with contextlib.ExitStack() as stack:
        def connect(number, name):
            return stack.enter_context(contextlib.closing(Client(nodes[number % 3].mqtt, name, keep_alive_s=0)))

        vans = [connect(number, f"van-{number}") for number in range(VANS)]
        for number, van in enumerate(vans):
            van.subscribe(f"commands/van-{number}")
        backend = connect(0, "backend")
        backend.subscribe("fleet/#")
        tick = 0
        while not stop.wait(0.25):
            tick += 1
            for number in range(tick * 7, tick * 7 + round(8 + 3 * math.sin(tick / 60) + 2 * math.sin(tick / 23))):
                vans[number % VANS].send(packets.publish(f"fleet/van-{number % VANS}/position", b'{"lat": 52.52, "lon": 13.40}'))
                backend.receive(packets.PUBLISH)
            topic, value = (
                ("depot/cold-room/temperature", json.dumps({"celsius": round(4 + math.sin(tick / 40), 1)})),
                ("depot/dock-1/scanner", json.dumps({"parcel": f"P-{48_000 + tick}", "kg": 2.4})),
                ("depot/cold-room/humidity", json.dumps({"percent": 81})),
                ("depot/dock-1/scanner", json.dumps({"parcel": f"P-{48_000 + tick}", "kg": 0.7})),
            )[tick % 4]
            vans[tick % 3].publish(topic, value.encode())
            if tick % 10 == 0:
                # The table of latencies needs recent connects.
                Client(nodes[tick % 3].mqtt, "handheld").disconnect()


def test_the_pictures_of_the_overview_and_the_topic_tree(magpie, tmp_path):
    cluster = Cluster(magpie, defaults=CALM, settings={"cluster.message_hold_bytes": "256MiB"})
    for node, zone in zip(cluster.nodes, "abc", strict=True):
        node.arguments += ["--zone", f"eu-west-1{zone}"]
    node = cluster.nodes[0]
    stop = threading.Event()
    with cluster, ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        stack.callback(stop.set)
        for topic, value in (("depot/dock-1/door", "open"), ("depot/dock-2/door", "closed"), ("firmware/latest", "2.4.1")):
            node.api.publish(topic, value, retain=True)
        node.ctl("backup", tmp_path / "backup")
        driving = pool.submit(drive, cluster.nodes, stop)
        time.sleep(TRAFFIC_S)
        page = stack.enter_context(contextlib.closing(Page(f"http://127.0.0.1:{node.http}/")))
        page.resize(1280, 1094)
        page.open("overview")
        sign_in(page, node.token)
        wait_until("all figures are known", 60, lambda: page.count("[aria-label=Resources]") and "–" not in "".join(page.lines("td, .tile")), every=1)
        if pictures.ARE_WRITTEN:
            wait_until("the cluster is healthy", 60, lambda: page.lines("#health") == ["Healthy"], every=1)
        # This moves the pointer away from the tables.
        page.click(".brand")
        page.picture(pictures.destination("dashboard.png", tmp_path))

        page.resize(1280, 790)
        page.open("tree")
        page.fill("Topic filter", "#")
        page.press("Start")
        page.see(f"{VANS + 6} topics")
        page.see("celsius")
        page.picture(pictures.destination("topic-tree.png", tmp_path))
        stop.set()
        driving.result()
        assert page.errors() == []
