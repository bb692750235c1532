"""The memory of a node that has hashed many passwords."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from scale.soak.usage import MIB

pytestmark = pytest.mark.release


def test_hashing_passwords_leaves_no_memory_behind(magpie, long):
    count = 1000 if long else 100
    with Cluster(magpie, 1) as cluster:
        node = cluster.nodes[0]
        users = cluster.home / "users.csv"
        users.write_text("user_id,password\n" + "".join(f"user-{number},password-{number}\n" for number in range(count)))
        node.ctl("user", "import", users, seconds=240)

        def log_in(number):
            Client(node.mqtt, f"client-{number}", username=f"user-{number}", password=f"password-{number}").close()

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(log_in, range(count)))
        memory = node.memory_bytes()
    print(f"{memory / MIB:.0f} MiB after an import of {count} and as many logins")
    assert memory < 200 * MIB
