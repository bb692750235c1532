"""Files that a node finds: a data directory of somebody else or on a fresh volume, settings and secrets as people save them."""

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from doors import make_certificate
from nodes import READY_WITHIN_S, free_ports, http
from report import check, wait_until

# Of nobody else on this machine, as the image has it.
USER = 10001
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]


class Machine:
    """Commands see a machine where another user can run the binary, and where only `data` can be written if the rest is read-only."""

    def __init__(self, magpie):
        check(os.geteuid() == 0, "other users and mounts need root")
        self.home = Path(tempfile.mkdtemp(prefix="magpie-outer-"))
        self.home.chmod(0o755)
        self.magpie, self.binary, self.data = magpie, self.home / "magpie", self.home / "data"
        self.binary.touch()
        self.data.mkdir()
        base = free_ports(3)
        self.http = base + 1
        ports = [flag for name, port in zip(("mqtt", "http", "cluster"), range(base, base + 3)) for flag in (f"--{name}-listen", f"127.0.0.1:{port}")]
        self.start = ["start", "--data-dir", str(self.data), *ports]

    def command(self, arguments, user=True, read_only=False):
        """In a mount namespace of its own, which ends with it."""
        prepare = 'mount --bind "$0" "$1"'
        if read_only:
            prepare += ' && mount --bind "$2" "$2" && mount -o remount,bind,ro /'
        run = f'{prepare} && shift 2 && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", run, str(self.magpie), str(self.binary), str(self.data),
                *(AS_USER if user else ()), str(self.binary), *arguments]

    def refusal(self, **options):
        """What a node says that cannot start."""
        ended = subprocess.run(self.command(self.start, **options), capture_output=True, text=True, timeout=30, check=False)
        check(ended.returncode == 1, f"exit code {ended.returncode}:\n{ended.stderr}")
        return ended.stderr.strip().splitlines()[-1]

    @contextlib.contextmanager
    def running(self, **options):
        with (self.home / "log").open("w") as log:
            process = subprocess.Popen(self.command(self.start, **options), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            wait_until("the node ready", READY_WITHIN_S, lambda: self.is_ready(process))
            yield
        finally:
            process.terminate()
            process.wait(20)

    def is_ready(self, process):
        check(process.poll() is None, f"the node ended:\n{(self.home / 'log').read_text()}")
        return http(self.http, "/readyz")[0] == 200

    def __enter__(self):
        return self

    def __exit__(self, *error):
        subprocess.run(["rm", "-rf", "--", str(self.home)], check=False)


def says(told, *parts):
    for part in parts:
        check(part in told, f"{part!r} is not in: {told}")


def another_user(magpie):
    """A volume of root, a directory that root once started a node in, and one that cannot be made."""
    with Machine(magpie) as machine:
        machine.data.chmod(0o755)
        told = machine.refusal()
        says(told, str(machine.data), "belongs to user 0", f"runs as user {USER}")
        with machine.running(user=False):
            pass
        os.chown(machine.data, USER, USER)
        says(machine.refusal(), "belongs to user 0", f"chown -R {USER}")
        for file in ("LOCK", "FORMAT"):
            os.chown(machine.data / file, USER, USER)
        says(machine.refusal(), "belongs to user 0", f"chown -R {USER}")
        subprocess.run(["chown", "-R", f"{USER}:{USER}", str(machine.data)], check=True)
        with machine.running():
            pass
    return told


def fresh_volume(magpie):
    """With `lost+found`, which only root may read, on a machine where nothing else can be written."""
    with Machine(magpie) as machine:
        (machine.data / "lost+found").mkdir(mode=0o700)
        os.chown(machine.data, USER, USER)
        for _ in range(2):
            with machine.running(read_only=True):
                pass
        machine.start[2] = str(machine.home / "elsewhere")
        told = machine.refusal(user=False, read_only=True)
        says(told, "read-only", "data_dir")
    return told


def saved_on_windows(magpie):
    """In UTF-16 and with a byte order mark: everything that `check-config` reads."""
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as home:
        home = Path(home)
        make_certificate(home)
        (home / "token").write_text("a token\n")
        (home / "settings").write_text(f'mqtts_listen = "127.0.0.1:8883"\ntls_cert = "{home}/server.pem"\ntls_key = "{home}/server.key"\n'
                                       f'tls_client_ca = "{home}/ca.pem"\napi_token_file = "{home}/token"\n')
        files = {name: (home / name).read_text() for name in ("settings", "server.pem", "server.key", "ca.pem", "token")}
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            for name, content in files.items():
                (home / name).write_bytes(content.replace("\n", "\r\n").encode(encoding))
                checked = subprocess.run([str(magpie), "check-config", "--config", str(home / "settings")], env={}, capture_output=True,
                                         text=True, check=False)
                check(checked.returncode == 0, f"{name} in {encoding}: {checked.stderr}")


CASES = {
    "files: a data directory of another user": another_user,
    "files: a fresh volume, and a root that is read-only": fresh_volume,
    "files: as editors on Windows save them": saved_on_windows,
}
