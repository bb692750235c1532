"""An operator finds and frees an MQTT 3 client that keeps resending a message over a limit."""

from contextlib import closing
from pathlib import Path

import pytest

import packets
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.default


def is_acknowledged(node: Node) -> bool:
    with closing(Client(node.mqtt, "camera-7", version=4, clean=False)) as camera:
        camera.send(packets.publish("camera/picture", bytes(1_200_000), 1, version=4))
        try:
            camera.receive(packets.PUBACK)
        except packets.Closed:
            return False
    return True


def alarms(node: Node) -> list[str]:
    return [it["text"] for it in node.api.get("/alarms")["alarms"] if it["kind"] == "over_limit_resends"]


def test_an_alarm_names_the_client_and_a_reload_frees_it(magpie: Path, tmp_path: Path) -> None:
    config = tmp_path / "magpie.toml"
    config.write_text("")
    with Cluster(magpie, 1, CALM, flags=("--config", str(config))) as cluster:
        [node] = cluster.nodes
        assert (is_acknowledged(node), alarms(node)) == (False, [])
        assert not is_acknowledged(node)
        [alarm] = alarms(node)
        assert '"camera-7" to "camera/picture": the message is larger than session.max_packet_size' in alarm
        assert node.api.metric("magpie_over_limit_resends_total") == 1
        assert node.api.metric("magpie_publishes_dropped_total") == 0

        config.write_text('[session]\nmqtt3_over_limit = "drop"\n')
        assert "session.mqtt3_over_limit" in node.ctl_json("reload")["reloaded"]
        wait_until("the end of the alarm", 30, lambda: not alarms(node))
        assert is_acknowledged(node)
        assert node.api.metric("magpie_publishes_dropped_total", reason="too_large") == 1
