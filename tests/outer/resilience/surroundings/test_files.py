"""Files that a node finds: a data directory of another user or on a fresh volume, settings and secrets as people save them."""

import os
import tempfile
from pathlib import Path

import pytest

from doors import make_certificate
from kit import programs
from kit.api import Http
from kit.cluster import READY_WITHIN_S, free_ports

pytestmark = pytest.mark.release

# Of nobody else on this machine, as the image has it.
USER = 10001
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]


class Machine:
    """Commands see a machine where another user can run the binary, and where only `data` can be written if the rest is read-only."""

    def __init__(self, magpie, home):
        self.home = home
        self.home.chmod(0o755)
        self.magpie, self.binary, self.data = magpie, self.home / "magpie", self.home / "data"
        self.binary.touch()
        self.data.mkdir()
        base = free_ports(3)
        self.http = Http("127.0.0.1", base + 1, seconds=3)
        ports = [flag for name, port in zip(("mqtt", "http", "cluster"), range(base, base + 3)) for flag in (f"--{name}-listen", f"127.0.0.1:{port}")]
        self.start = ["start", "--data-dir", str(self.data), *ports]

    def command(self, user=True, read_only=False):
        """In a mount namespace of its own, which ends with it."""
        prepare = 'mount --bind "$0" "$1"'
        if read_only:
            prepare += ' && mount --bind "$2" "$2" && mount -o remount,bind,ro /'
        run = f'{prepare} && shift 2 && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", run, self.magpie, self.binary, self.data, *(AS_USER if user else ()), self.binary, *self.start]

    def refusal(self, **options):
        """What a node says that cannot start."""
        return programs.run(self.command(**options), 30, code=1).stderr.strip().splitlines()[-1]

    def start_and_stop(self, **options):
        with programs.running(self.command(**options), self.home / "log") as node:
            node.wait_until("the node is ready", lambda: self.http.request("GET", "/readyz").status == 200, READY_WITHIN_S)
            node.process.terminate()
            node.process.wait(20)


@pytest.fixture
def machine(magpie):
    assert os.geteuid() == 0, "other users and mounts need root"
    # Other users cannot enter the parent of `tmp_path`.
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as home:
        yield Machine(magpie, Path(home))


def test_a_data_directory_of_another_user_is_refused_with_the_remedy(machine):
    """First the volume belongs to root, and then the files of a node that root has started there."""
    machine.data.chmod(0o755)
    refusal = machine.refusal()
    assert str(machine.data) in refusal and "belongs to user 0" in refusal and f"runs as user {USER}" in refusal
    machine.start_and_stop(user=False)
    for paths in ([machine.data], [machine.data / "LOCK", machine.data / "FORMAT"]):
        for path in paths:
            os.chown(path, USER, USER)
        refusal = machine.refusal()
        assert "belongs to user 0" in refusal and f"chown -R {USER}" in refusal
    programs.run(["chown", "-R", f"{USER}:{USER}", machine.data])
    machine.start_and_stop()


def test_a_node_runs_on_a_fresh_volume_with_a_read_only_root(machine):
    """The volume has `lost+found`, which only root may read."""
    (machine.data / "lost+found").mkdir(mode=0o700)
    os.chown(machine.data, USER, USER)
    for _ in range(2):
        machine.start_and_stop(read_only=True)
    machine.start[2] = str(machine.home / "elsewhere")
    refusal = machine.refusal(user=False, read_only=True)
    assert "read-only" in refusal and "data_dir" in refusal


def test_files_are_read_as_editors_on_windows_save_them(magpie, tmp_path):
    """In UTF-16 and with a byte order mark: everything that `check-config` reads."""
    make_certificate(tmp_path)
    (tmp_path / "token").write_text("a token\n")
    (tmp_path / "settings").write_text(f'mqtts_listen = "127.0.0.1:8883"\ntls_cert = "{tmp_path}/server.pem"\ntls_key = "{tmp_path}/server.key"\n'
                                       f'tls_client_ca = "{tmp_path}/ca.pem"\napi_token_file = "{tmp_path}/token"\n')
    files = {name: (tmp_path / name).read_text() for name in ("settings", "server.pem", "server.key", "ca.pem", "token")}
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        for name, content in files.items():
            (tmp_path / name).write_bytes(content.replace("\n", "\r\n").encode(encoding))
            checked = programs.run([magpie, "check-config", "--config", tmp_path / "settings"], code=None, env={})
            assert checked.returncode == 0, f"{name} in {encoding}: {checked.stderr}"
