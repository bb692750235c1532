"""The brokers that are compared: Debian's mosquitto, and nodes of ours."""

import contextlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from nodes import free_ports, is_free
from report import Failure, wait_until

MOSQUITTO = "/usr/sbin/mosquitto"

# Without the limits that a conversation could reach, which a server chooses [3.2.2.3, 4.9]. With one copy for each subscription that matches: told to send
# one only, 2.0.11 takes the QoS and the identifier of the first that it finds, where the highest QoS and all identifiers belong [3.3.4-2, 3.3.4-4].
SETTINGS = """
listener {port} 127.0.0.1
allow_anonymous true
persistence false
sys_interval 0
max_inflight_messages 0
max_queued_messages 0
allow_duplicate_messages true
"""


# Where the nodes' data goes, if there is room for it: what is compared does not depend on how quick a disk is.
MEMORY = Path("/dev/shm")
ROOM_BYTES = 4 << 30


def keep_data_in_memory() -> None:
    if MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > ROOM_BYTES:
        tempfile.tempdir = str(MEMORY)


@contextlib.contextmanager
def mosquitto(template: str = SETTINGS) -> Iterator[int]:
    """Its port. A process of its own, not the system's service."""
    port = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="compare-") as home:
        settings = Path(home) / "mosquitto.conf"
        settings.write_text(template.format(port=port))
        with (Path(home) / "log").open("w+") as log:
            process = subprocess.Popen([MOSQUITTO, "-c", str(settings)], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            try:
                def listens() -> bool:
                    if process.poll() is not None:
                        log.seek(0)
                        raise Failure(f"mosquitto ended with {process.returncode}: {log.read()}")
                    return not is_free(port)

                wait_until("mosquitto listens", 20, listens)
                yield port
            finally:
                process.terminate()
                process.wait(20)
