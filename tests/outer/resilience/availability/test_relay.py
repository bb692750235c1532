"""Two nodes that cannot reach each other keep serving through the third, with TLS between nodes."""

import time

import pytest

import packets
from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from network import Network
from report import wait_until
from resilience.availability.certificates import secure

pytestmark = pytest.mark.release

# Longer than `cluster.down_after`.
CUT_S = 12
TOPICS = 32


def publish_to_all_partitions(publisher: Client, seconds: float) -> float:
    """Returns the longest wait for the acknowledgements."""
    end, longest = time.monotonic() + seconds, 0.0
    while (began := time.monotonic()) < end:
        publisher.publish_all((f"load/{it}", b"x") for it in range(TOPICS))
        longest = max(longest, time.monotonic() - began)
        time.sleep(0.05)
    return longest


def test_a_third_node_relays_between_two_partitioned_nodes(magpie, own_network):
    with Network() as network:
        cluster = Cluster(magpie, network=network)
        secure(cluster)
        with cluster:
            first, second, third = cluster.nodes
            publisher, subscriber = Client(first.mqtt, "publisher", 4, first.host), Client(second.mqtt, "subscriber", 4, second.host)
            subscriber.subscribe("direct")
            publish_to_all_partitions(publisher, 3)

            network.cut((first.host, second.host), (second.host, first.host))
            stall = publish_to_all_partitions(publisher, CUT_S)
            network.check_cut()
            assert all(node.is_ready() for node in cluster.nodes), "a node is not ready"
            assert f"reaches {second.name} only through {third.name}" in str(first.api.alarms()), "no alarm names the relay"
            # QoS 0 does not pass through a leader.
            publisher.send(packets.publish("direct", b"across", 0, version=4))
            assert subscriber.receive(packets.PUBLISH, 20).payload == b"across", "another message arrived"
            assert cluster.metric("magpie_members_relayed") == 2, "the metric does not count both ends"

            network.heal()
            back = publish_to_all_partitions(publisher, 8)
            wait_until("the nodes connect directly again", 60, lambda: cluster.metric("magpie_members_relayed") == 0, every=0.5)
            third.kill()
            publish_to_all_partitions(publisher, 1)
            print(f"acknowledgements stalled for {stall:.2f} s at the cut, and {back:.2f} s at the return")
