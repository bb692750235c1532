"""Runs other programs for the duration of a case: any server, Node-RED, and a scenario of MQTT.js."""

import contextlib
import json
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from report import Failure, check, wait_until

# Node-RED loads thousands of files, which takes long on a busy machine.
START_S = 120
OUTPUT = "output "


class Program:
    """A child process whose output goes to a file."""

    def __init__(self, command: Sequence[str], log: Path) -> None:
        self.log = log
        with log.open("w") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def wait_until(self, what: str, condition: Callable[[], bool], seconds: float = START_S) -> None:
        """Fails at once if the program exits. A failure includes the end of the program's output."""
        try:
            wait_until(what, seconds, lambda: self.process.poll() is not None or condition())
            check(self.process.poll() is None, f"{what}: the program exited with {self.process.returncode}")
        except Failure as error:
            raise Failure(f"{error}\n{self.log.read_text()[-1000:]}") from None

    def close(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


class NodeRed(Program):
    """Node-RED without its editor. Each topic filter has an "mqtt in" node; all share one MQTT 5 connection."""

    def __init__(self, home: Path, port: int, filters: Sequence[str]) -> None:
        flows: list[dict[str, Any]] = [
            {"id": "tab", "type": "tab"},
            {"id": "broker", "type": "mqtt-broker", "broker": "127.0.0.1", "port": port, "clientid": "node-red", "protocolVersion": "5"},
        ]
        for number, name in enumerate(filters):
            report = f"console.log('{OUTPUT}' + JSON.stringify(['{name}', msg.payload]));"
            flows += [
                {"id": f"in{number}", "z": "tab", "type": "mqtt in", "broker": "broker", "topic": name, "qos": "2", "datatype": "utf8",
                 "wires": [[f"out{number}"]]},
                {"id": f"out{number}", "z": "tab", "type": "function", "func": report, "wires": []},
            ]
        settings = {"httpAdminRoot": False, "httpNodeRoot": False, "credentialSecret": False, "telemetry": {"enabled": False}, "flowFile": "flows.json",
                    "nodesIncludes": ["10-mqtt.js", "10-function.js"]}
        (home / "flows.json").write_text(json.dumps(flows))
        (home / "settings.json").write_text(json.dumps(settings))
        script = subprocess.check_output(["node", "--print", "require.resolve('node-red/red.js')"], text=True, timeout=START_S).strip()
        super().__init__(["node", script, "--userDir", str(home), "--settings", str(home / "settings.json")], home / "log")

    def outputs(self, name: str) -> list[str]:
        """The payloads that the node with this topic filter has passed on."""
        complete_lines = self.log.read_text().split("\n")[:-1]
        outputs = [json.loads(line.removeprefix(OUTPUT)) for line in complete_lines if line.startswith(OUTPUT)]
        return [payload for source, payload in outputs if source == name]


@contextlib.contextmanager
def node_red(port: int, filters: Sequence[str]) -> Iterator[NodeRed]:
    with tempfile.TemporaryDirectory(prefix="popular-") as home, contextlib.closing(NodeRed(Path(home), port, filters)) as program:
        yield program


def mqttjs(scenario: str, **parameters: object) -> Any:
    """The result of a scenario in scenarios.js."""
    command = ["node", str(Path(__file__).with_name("scenarios.js")), scenario, json.dumps(parameters)]
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=START_S, check=False)
    check(ended.returncode == 0, f"MQTT.js: {ended.stderr}")
    return json.loads(ended.stdout)
