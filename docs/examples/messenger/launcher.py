"""Sets up and starts the messenger on this machine: three nodes, service.py, check.py and push.py. It can be repeated, and Ctrl-C stops everything."""

import argparse
import contextlib
import errno
import fcntl
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[2]
LIBRARY = CHECKOUT / "crates" / "chat-js"
NODES = 3
# The distances from the page's port. The broker's are those of the first node.
PUSH, CHECK, WEBSOCKET, MQTT, HTTP, CLUSTER = 1, 2, 10, 20, 30, 40
START_WITHIN_S = 120
Program = subprocess.Popen[bytes]


def main() -> None:
    parser = argparse.ArgumentParser(prog="run", description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help=f"the page's port; the others are up to {CLUSTER + NODES - 1} higher (default: 8000)")
    parser.add_argument("--data-dir", type=Path, default=HERE / "data", help="for keys, users and messages (default: data beside this program)")
    parser.add_argument("--magpie", type=Path, help="the broker (default: the newest build of this checkout)")
    arguments = parser.parse_args()
    port, home = arguments.port, arguments.data_dir.resolve()
    if not 1024 <= port <= 65000:
        sys.exit("--port must be between 1024 and 65000.")
    magpie = find_magpie(arguments.magpie)
    home.mkdir(parents=True, exist_ok=True)
    os.chdir(home)
    with open("lock", "w") as lock, contextlib.ExitStack() as programs:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"The messenger is already running with {home}.")
        check_ports(port)
        install()
        serve(magpie, port, programs)


def find_magpie(given: Path | None) -> Path:
    if given:
        return Path(shutil.which(given) or sys.exit(f"--magpie: {given} is not a program.")).resolve()
    target = Path(os.environ.get("CARGO_TARGET_DIR", CHECKOUT / "target")).resolve()
    builds = [target / profile / "magpie" for profile in ("debug", "release")]
    if not any(build.exists() for build in builds):
        need("cargo", "Rust, or a broker as --magpie")
        step("Building the broker", "cargo", "build", "--manifest-path", CHECKOUT / "Cargo.toml", "--target-dir", target)
    return max((build for build in builds if build.exists()), key=lambda build: build.stat().st_mtime)


def check_ports(first: int) -> None:
    for distance in (0, PUSH, CHECK, *(base + node for base in (WEBSOCKET, MQTT, HTTP, CLUSTER) for node in range(NODES))):
        try:
            socket.create_server(("127.0.0.1", first + distance)).close()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            sys.exit(f"Port {first + distance} is in use. Stop the program that has it, or choose other ports, for example with --port {first + 100}.")


def install() -> None:
    """Does only what is missing or out of date, so a second run needs no network."""
    if not (LIBRARY / "package.json").exists():
        sys.exit(f"{LIBRARY} does not exist: this program runs in a checkout of MagpieMQ.")
    with if_changed(HERE / "requirements.txt", Path("venv/installed")) as is_due:
        if is_due:
            step("Creating a Python environment (Debian needs python3-venv)", sys.executable, "-m", "venv", "--clear", "venv")
            step("Installing the Python packages", "venv/bin/pip", "install", "--quiet", "--disable-pip-version-check", "-r", HERE / "requirements.txt")
    with if_changed(LIBRARY / "package-lock.json", LIBRARY / "node_modules/.installed") as is_due:
        if is_due:
            need("npm", "Node 20 or newer with npm")
            step("Installing the npm packages", "npm", "install", "--prefix", LIBRARY, "--no-audit", "--no-fund", "--loglevel=error")
    aliases = (f"--alias:@magpiemq/chat={LIBRARY / 'src/index.ts'}", f"--alias:@magpiemq/chat/window={LIBRARY / 'src/window.ts'}")
    bundle = ("--bundle", "--minify", "--format=esm", "--outfile=app.js", "--log-level=warning", *aliases)
    step("Bundling the page", LIBRARY / "node_modules/.bin/esbuild", HERE / "page/app.js", *bundle)
    # From here on, the files are keys, users and messages.
    os.umask(0o077)
    step("Generating the missing keys", HERE / "generate-keys")
    shutil.copy(HERE / "magpie.toml", ".")


def serve(magpie: Path, port: int, programs: contextlib.ExitStack) -> None:
    def addresses(scheme: str, base: int, path: str = "") -> list[str]:
        return [f"{scheme}://127.0.0.1:{port + base + node}{path}" for node in range(NODES)]

    # The variables of another cluster, such as a production one, must not apply here.
    for name in [name for name in os.environ if name.startswith("MAGPIE_")]:
        del os.environ[name]
    origin, push = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + PUSH}/"
    check = f"http://127.0.0.1:{port + CHECK}/check"
    ports = ("--mqtt-port", port + MQTT, "--http-port", port + HTTP, "--cluster-port", port + CLUSTER)
    flags = ("--config", "magpie.toml", "--ws-listen", f"127.0.0.1:{port + WEBSOCKET}", "--log-level", "warn")
    running = [start(programs, {"MAGPIE_PUBLISH_CHECK__URL": check}, magpie, "dev", "--nodes", NODES, "--data-dir", "cluster", *ports, "--", *flags)]
    wait_until(lambda: all(map(responds, addresses("http", HTTP, "/readyz"))), running)
    os.environ["PUSH_SINK_URL"] = push
    ctl = (str(magpie), "ctl", "--http", f"127.0.0.1:{port + HTTP}")
    # The data may be from an earlier release. If this fails and was needed, the next step says so.
    subprocess.run([*ctl, "upgrade"], capture_output=True, check=False)
    step("Configuring the cluster", *ctl, "apply", HERE / "cluster.toml", "--wait", "3m")
    environment = {
        "ORIGIN": origin,
        "LISTEN": f"127.0.0.1:{port}",
        "PUSH_LISTEN": f"127.0.0.1:{port + PUSH}",
        "CHECK_LISTEN": f"127.0.0.1:{port + CHECK}",
        "BROKER_API": ",".join(addresses("http", HTTP)),
        "BROKER_WEBSOCKET": ",".join(addresses("ws", WEBSOCKET, "/mqtt")),
    }
    running += [start(programs, environment, "venv/bin/python", "-B", HERE / name) for name in ("check.py", "service.py", "push.py")]
    wait_until(lambda: responds(origin), running)
    print(f"\nThe messenger is running: open {origin}\nSign up a second user in a private window. Ctrl-C stops everything.\n", flush=True)
    while True:
        check_running(running)
        time.sleep(0.5)


def need(program: str, what: str) -> None:
    if not shutil.which(program):
        sys.exit(f"The messenger needs {what}, but {program} is not on the PATH.")


def step(what: str, *command: object) -> None:
    print(f"{what} ...", flush=True)
    if subprocess.run([str(part) for part in command], stdin=subprocess.DEVNULL, check=False).returncode != 0:
        sys.exit(f"{what} has failed; see above.")


@contextlib.contextmanager
def if_changed(source: Path, stamp: Path) -> Iterator[bool]:
    """Yields whether the source has changed since the block last succeeded."""
    yield not stamp.exists() or stamp.read_bytes() != source.read_bytes()
    stamp.write_bytes(source.read_bytes())


def start(programs: contextlib.ExitStack, environment: dict[str, str], *command: object) -> Program:
    """The program has its own session, so that Ctrl-C reaches only this one, which then stops the others in order."""
    program = subprocess.Popen([str(part) for part in command], env={**os.environ, **environment}, stdin=subprocess.DEVNULL, start_new_session=True)
    programs.callback(program.wait)
    programs.callback(program.terminate)
    return program


def check_running(programs: list[Program]) -> None:
    for program in programs:
        if program.poll() is not None:
            sys.exit(f"A program has ended with code {program.returncode}, so the messenger stops: {program.args!s}")


def wait_until(is_ready: Callable[[], bool], programs: list[Program]) -> None:
    deadline = time.monotonic() + START_WITHIN_S
    while not is_ready():
        check_running(programs)
        if time.monotonic() > deadline:
            sys.exit(f"The messenger has not started within {START_WITHIN_S} s; see above.")
        time.sleep(0.1)


def responds(url: str) -> bool:
    with contextlib.suppress(OSError), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5):
        return True
    return False


def stop(_signal: int, _frame: object) -> None:
    """A second signal must not interrupt the stop, which would leave programs behind."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    sys.exit(0)


SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

if __name__ == "__main__":
    for number in SIGNALS:
        signal.signal(number, stop)
    try:
        main()
    except OSError as failure:
        sys.exit(f"The messenger cannot start: {failure}")
