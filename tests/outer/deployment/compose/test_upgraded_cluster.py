"""docker-compose.yml and its additions, in an installation that began with the files of release 0.5.0."""

import json
import os
import re
import resource
import shutil
import ssl
import tempfile
import threading
import time
from http.client import HTTPConnection
from pathlib import Path

import second_day
from project import IMAGE, NODES, TIMING

from clients import Paho, Patient
from doors import Door, make_certificate
from kit.programs import output, output_or_none
from nodes import free_ports, http
from report import Failure, check, say, wait_until

# Not Docker's default, and within what this machine grants.
OPEN_FILES = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 65536) - 1


def run(suite, compose, is_long):
    secrets = {name: f"{suite.random.getrandbits(128):032x}" for name in ("MAGPIE_CLUSTER_SECRET", "MAGPIE_API_TOKEN")}
    compose.set(**secrets, COMPOSE_FILE="docker-compose.yml:limits.yml", OPEN_FILES=OPEN_FILES, JWT_AUDIENCE="mine")
    if not is_long:
        compose.set(**TIMING)
    suite.step("an installation of 0.5.0 is upgraded with its .env and its volumes", second_day.upgrade, compose)
    if not suite.step("three nodes and a load balancer run", start, compose):
        return
    suite.step("the node is not root", user, compose)
    suite.step("messages go through the load balancer", through_the_balancer, compose)
    suite.step("the nodes know the clients' addresses", addresses, compose)
    suite.step("the load balancer has source ports and files for many clients", capacity, compose)
    suite.step("API requests are spread, and the dashboard stays on one node", spread, compose)
    suite.step("a client inside the network uses the plain listener", plain, compose)
    suite.step(".env overrides a file, and a file overrides the defaults", second_day.settings, compose)
    suite.step("an operator's mistakes are refused before a node stops", second_day.mistakes, compose)
    suite.step("backup.yml continues a chain of backups with a key of the scope backup", backups, compose)
    if is_long:
        suite.step("the optimized binary is small", size, compose)
        suite.step("node2 is killed: its clients continue elsewhere", lose, compose, "node2")
        suite.step("node2 is started again", recover, compose)
        suite.step("a node is restarted after a crash, but not after exit code 71 or 72", restart_policy, compose, "node2")
    suite.step("without a quorum, the dashboard and the API still answer", lose_quorum, compose)
    suite.step("node3 is recreated with another address", renew, compose, "node3")
    suite.step("one line makes it a cluster with users and TLS; its certificate is reloaded", secure, compose)


def start(compose):
    compose.set(NODE_IMAGE=IMAGE)
    compose.run("up", "--detach", seconds=600)
    compose.wait_ready()
    wait_until("the load balancer has a ready node", 30, lambda: http(compose.http, "/readyz")[0] == 200)


def user(compose):
    uid = compose.inside("node1", "id", "--user").strip()
    check(uid == "10001", f"the user is {uid}")


def size(compose):
    binary = int(compose.inside("node1", "stat", "--format", "%s", "/usr/local/bin/magpie"))
    check(binary < 40 << 20, f"the binary has {binary >> 20} MiB")
    return f"{binary / (1 << 20):.1f} MiB"


def through_the_balancer(compose):
    """So many clients that each node has some; each publishes to all."""
    wait_until("the balancer has all nodes", 30, lambda: len(reached(compose)) == 3)
    count = 18
    doors = (compose.mqtt, compose.mqtt, compose.ws)
    clients = [Paho(doors[number % 3], 4 + number % 2, f"balanced{number}") for number in range(count)]
    for client in clients:
        client.subscribe(("room/#", 1))
    for number, client in enumerate(clients):
        client.publish(f"room/{number}", str(number).encode(), 1 + number % 2)
    for client in clients:
        got = sorted(int(m.payload) for m in client.take(count))
        check(got == list(range(count)), f"got {got}")
    nodes = {client["node"] for client in compose.clients()}
    check(len(nodes) == 3, f"the clients are on {nodes} only")
    for client in clients:
        client.close()


def reached(compose):
    """The nodes that some clients come to."""
    probes = [Paho(compose.mqtt, 5, f"probe{number}") for number in range(12)]
    try:
        return {client["node"] for client in compose.clients() if client["id"].startswith("probe")}
    finally:
        for probe in probes:
            probe.close()


def addresses(compose):
    client = Paho(compose.mqtt, 5, "visible")
    (told,) = [one for one in compose.clients() if one["id"] == "visible"]
    client.close()
    remote = told["remote"].rsplit(":", 1)[0].strip("[]").removeprefix("::ffff:")
    balancer, gateway = compose.address("balancer")
    # A client on this machine comes into the network by its gateway.
    check(remote != balancer, "the node takes the balancer for the client")
    check(remote == gateway, f"the client is {remote}, the gateway {gateway}")
    return f"{told['remote']} is the client, {balancer} the balancer"


def capacity(compose):
    def open_files(service):
        return compose.inside(service, "sh", "-c", "ulimit -Hn").strip()

    check({open_files(service) for service in (*NODES, "balancer")} == {str(OPEN_FILES)}, "limits.yml has no effect")
    first, last = map(int, compose.inside("balancer", "cat", "/proc/sys/net/ipv4/ip_local_port_range").split())
    per_address = max(map(int, re.findall(r"default-server maxconn (\d+)", (compose.directory / "haproxy.cfg").read_text())))
    check(per_address < last - first, f"{per_address} connections do not fit into the ports {first} to {last}")
    own = {network["IPAddress"] for network in compose.inspect("balancer")["NetworkSettings"]["Networks"].values()}
    clients = [Paho(compose.mqtt, 5, f"source{number}") for number in range(36)]
    try:
        for node in NODES:
            sockets = [line.split() for line in compose.inside(node, "cat", "/proc/net/tcp").splitlines()[1:]]
            remotes = [remote for _, local, remote, state, *_ in sockets if local.endswith(f":{1883:04X}") and state == "01"]
            sources = {".".join(map(str, bytes.fromhex(remote[:8])[::-1])) for remote in remotes}
            check(sources == own and len(own) == 4, f"{node} is reached from {sources}, and the balancer has {own}")
    finally:
        for client in clients:
            client.close()
    return f"{len(own) * per_address} connections per node"


def api(compose, path, count=1, headers=()):
    """The answers to requests on one connection, as a backend's HTTP library sends them."""
    connection = HTTPConnection("127.0.0.1", compose.http, timeout=30)
    answers = []
    try:
        for _ in range(count):
            connection.request("GET", path, headers={"Authorization": f"Bearer {compose.settings['MAGPIE_API_TOKEN']}", **dict(headers)})
            answer = connection.getresponse()
            body = answer.read().decode()
            check(answer.status == 200, f"{path}: {answer.status} {body}")
            answers.append(body)
    finally:
        connection.close()
    return answers


def spread(compose):
    def serving(headers=()):
        return {node["name"] for answer in api(compose, "/api/v1/nodes", 9, headers) for node in json.loads(answer)["nodes"] if node["this"]}

    check((nodes := serving()) == set(NODES), f"only {nodes} serve the API")
    check(len(nodes := serving({"magpie-dashboard": "1"})) == 1, f"the dashboard alternates between {nodes}")


def backups(compose):
    key = compose.inside("node1", "magpie", "ctl", "api-key", "add", "backup", "--scope", "backup").strip()
    before = compose.environment
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        os.chown(directory, 10001, 10001)
        compose.environment = before | {"COMPOSE_FILE": f"{compose.settings['COMPOSE_FILE']}:backup.yml", "BACKUP_API_KEY": key, "BACKUP_DIR": directory}
        try:
            # The service takes a backup at each start. Of three full ones, it would keep only two.
            for count in (1, 2, 3):
                compose.run("up", "--detach", "--no-build", "--no-deps", "backup")
                wait_until(f"backup {count} is complete", 60, lambda count=count: len(list(Path(directory).glob("*.json"))) >= count, every=1)
                compose.run("stop", "backup")
                ended = json.loads(output(["docker", "inspect", compose.run("ps", "--all", "--quiet", "backup").strip()], 30))[0]["State"]["ExitCode"]
                check(ended == 143, f"the service did not end on SIGTERM, but with {ended}")
            compose.run("run", "--rm", "--no-deps", "-T", "--entrypoint", "magpie", "backup", "inspect", "/backups")
        except Failure:
            say(compose.run("logs", "--no-color", "backup"))
            raise
        finally:
            compose.run("rm", "--stop", "--force", "-v", "backup")
            compose.environment = before


def lose_quorum(compose):
    balancer_log = ["docker", "logs", "--since", str(time.time()), compose.container("balancer")]
    output(["docker", "kill", compose.container("node1"), compose.container("node2")], 30)
    try:
        wait_until("the balancer has no ready node", 30, lambda: "backend mqtt has no server" in output(balancer_log, 30), every=0.5)
        wait_until("the reason is served", 30, lambda: "no quorum" in http(compose.http, "/readyz")[1])
        check("<script" in api(compose, "/")[0] and api(compose, "/dashboard/main.js")[0], "this is not the dashboard")
        check(json.loads(api(compose, "/api/v1/status")[0])["node_name"] == "node3", "another node answers")
        check("The control group has no leader" in api(compose, "/api/v1/alarms")[0], "no alarm names the cause")
    finally:
        recover(compose)


def restart_policy(compose, node):
    container = compose.container(node)

    def inside(script):
        return output(["docker", "exec", container, "sh", "-c", script], 30)

    def crash():
        """Kills the node's process, and returns the container's restart count."""
        before = compose.inspect(node)["RestartCount"]
        # The container may end before this command does.
        output_or_none(["docker", "exec", container, "sh", "-c", "kill -KILL $(cat /proc/1/task/1/children)"])
        wait_until("Docker restarts the container", 60, lambda: compose.inspect(node)["RestartCount"] > before, every=0.2)
        return before + 1

    def logs():
        return compose.run("logs", "--tail", "5", node)

    crash()
    compose.wait_ready()
    for code, file, text in ((72, "FORMAT", "999"), (71, "node.json", "damaged")):
        path = f"/var/lib/magpie/{file}"
        inside(f"cp {path} /tmp/intact && echo {text} >{path}")
        restarts = crash()
        wait_until("the log names the exit code", 60, lambda code=code: f"code {code} and is not restarted" in logs(), every=0.5)
        time.sleep(2)
        state = compose.inspect(node)
        check(state["State"]["Running"] and state["RestartCount"] == restarts, f"the container is in a restart loop: {state['State']}")
        inside(f"cp /tmp/intact {path}")
        compose.run("stop", node)
        check((ended := compose.inspect(node)["State"]["ExitCode"]) == code, f"the container ended with {ended}")
        recover(compose)
    compose.run("stop", node)
    check((ended := compose.inspect(node)["State"]["ExitCode"]) == 0, f"a regular stop ended with {ended}")
    recover(compose)


def plain(compose):
    client = Paho(compose.mqtt, 5)
    client.subscribe(("inside", 1))
    compose.inside("node2", "magpie", "pub", "-h", "node1", "-p", "1884", "-t", "inside", "-m", "hello", "-q", "1")
    check([m.payload for m in client.take(1)] == [b"hello"], "the message did not come")
    client.close()


def lose(compose, node):
    got, sent = {}, []
    clients = [Patient(f"survivor{number}", [compose.mqtt], ["life/#"], 5,
                       lambda client, message, _at: got.setdefault(client.name, set()).add(message.payload)) for number in range(12)]
    try:
        wait_until("all are online", 30, lambda: all(client.there.is_set() for client in clients))
        running = True
        errors = []

        def publish(number):
            while running:
                payload = f"{number} {len(sent)}".encode()
                first = time.monotonic()
                try:
                    clients[number].publish(f"life/{number}", payload)
                except Failure as error:
                    errors.append(error)
                    return
                sent.append((payload, first, time.monotonic()))
                time.sleep(0.02)

        threads = [threading.Thread(target=publish, args=(number,), daemon=True) for number in range(6)]
        for thread in threads:
            thread.start()
        time.sleep(2)
        output(["docker", "kill", "--signal", "KILL", compose.container(node)], 30)
        killed = time.monotonic()
        time.sleep(10)
        running = False
        for thread in threads:
            thread.join()
        check(not errors, f"{errors[:1]}")
        wait_until("all are online again", 30, lambda: all(client.there.is_set() for client in clients))
        time.sleep(8)
        moved = sum(client.connects > 1 for client in clients)
        check(moved > 0, "nobody was on that node")
        owed = 0
        for client in clients:
            for payload, first, acknowledged in sent:
                if client.was_there(first, acknowledged + 2):
                    owed += 1
                    check(payload in got.get(client.name, ()), f"{client.name} misses {payload}")
        after = [acknowledged - first for _, first, acknowledged in sent if acknowledged > killed]
        check(after, "nothing was acknowledged after the kill")
        return f"{len(sent)} acknowledged, {owed} deliveries owed and made, {moved} clients moved, slowest acknowledgement {max(after):.1f} s"
    finally:
        for client in clients:
            client.close()


def recover(compose):
    compose.run("up", "--detach", "--no-build")
    return f"ready after {compose.wait_ready():.1f} s"


def renew(compose, node):
    before = compose.address(node)[0]
    # Takes the address that is free now, so that the container cannot get it again.
    compose.run("rm", "--stop", "--force", node)
    squatter = output(["docker", "run", "--detach", "--rm", "--network", f"{compose.project}_default", "--entrypoint", "sleep",
                       IMAGE, "600"], 30).strip()
    try:
        compose.run("up", "--detach", "--no-build")
        ready = compose.wait_ready()
        after = compose.address(node)[0]
        check(before != after, f"{node} has its old address")
        through_the_balancer(compose)
    finally:
        output(["docker", "kill", squatter], 30)
    return f"from {before} to {after}, ready after {ready:.1f} s"


def secure(compose):
    """The switch of `.env`: a certificate, a user and a rule, and nobody else gets in."""
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        ca = make_certificate(home)
        tls = home / "tls"
        tls.mkdir()
        shutil.copy(home / "server.pem", tls / "tls.crt")
        shutil.copy(home / "server.key", tls / "tls.key")
        # The nodes are another user than the one who runs this.
        for path, mode in ((home, 0o755), (tls, 0o755), (tls / "tls.key", 0o644)):
            path.chmod(mode)
        door, websocket = Door(base := free_ports(2), "tls", ca), Door(base + 1, "wss", ca)
        compose.environment |= {"COMPOSE_FILE": "docker-compose.yml:secure.yml", "TLS_DIR": str(tls), "MQTTS_PORT": str(int(door)),
                                "WSS_PORT": str(int(websocket))}
        compose.run("up", "--detach", "--no-build")
        ready = compose.wait_ready()
        wait_until("the balancer has a ready node", 30, lambda: http(compose.http, "/readyz")[0] == 200)
        refused(door)
        compose.inside("node1", "sh", "-c", "echo secret of anna | magpie ctl user add anna")
        compose.inside("node1", "sh", "-c", "magpie ctl acl add allow all 'home/#' --user anna")
        refused(door)
        refused(door, ("anna", "another"))
        refused(Door(compose.mqtt))
        # Through the balancer, so on whichever node.
        refused(websocket)
        clients = [Paho((door, websocket)[number % 2], 5, f"home{number}", user=("anna", "secret of anna")) for number in range(6)]
        for client in clients:
            client.subscribe(("home/#", 1))
        clients[0].publish("home/door", b"open", 1)
        for client in clients:
            check([m.payload for m in client.take(1)] == [b"open"], "the message did not come")
        reload_certificate(compose, home, tls)
        clients[0].publish("home/door", b"closed", 1)
        for client in clients:
            check(b"closed" in [m.payload for m in client.take(1)], "a connection did not survive the reload")
            client.close()
    return f"ready after {ready:.1f} s"


def reload_certificate(compose, home, tls):
    """With the command that secure.yml prints."""
    make_certificate(home)
    for source, target in (("server.pem", "tls.crt"), ("server.key", "tls.key")):
        shutil.copyfile(home / source, tls / target)
    (printed,) = re.findall(r"^#   (.*HUP.*)$", (compose.directory / "secure.yml").read_text(), re.MULTILINE)
    # Docker counts every signal that it sends itself as a manual stop, and then does not start the container after a reboot.
    check("docker-compose exec" in printed and "docker-compose kill" not in printed, printed)
    command = printed.replace("docker-compose", " ".join(compose.command))
    output(["sh", "-ec", command], 120, cwd=compose.directory, env=compose.environment)
    renewed = (tls / "tls.crt").read_text()
    port = int(compose.environment["MQTTS_PORT"])
    # So many connections reach every node.
    wait_until("all nodes serve the new certificate", 30, lambda: all(
        ssl.get_server_certificate(("127.0.0.1", port), timeout=10) == renewed for _ in range(24)))


def refused(door, user=None):
    try:
        Paho(door, 5, "stranger", user=user).close()
    except (Failure, OSError):
        return
    raise Failure(f"{user or 'a client without credentials'} was let in on port {int(door)}")
