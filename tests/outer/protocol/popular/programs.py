"""Runs Node-RED, and a scenario of MQTT.js."""

import json
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from kit.programs import Program, output, running

OUTPUT = "output "


def node_red(home: Path, port: int, filters: Sequence[str]) -> AbstractContextManager[Program]:
    """Node-RED without its editor. Each topic filter has an "mqtt in" node; all share one MQTT 5 connection."""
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
    script = output(["node", "--print", "require.resolve('node-red/red.js')"]).strip()
    return running(["node", script, "--userDir", home, "--settings", home / "settings.json"], home / "log")


def outputs(flow: Program, name: str) -> list[str]:
    """The payloads that the node of Node-RED with this topic filter has passed on."""
    complete_lines = flow.log.read_text().split("\n")[:-1]
    reports = [json.loads(line.removeprefix(OUTPUT)) for line in complete_lines if line.startswith(OUTPUT)]
    return [payload for source, payload in reports if source == name]


def mqttjs(scenario: str, **parameters: object) -> Any:
    """The result of a scenario in scenarios.js."""
    return json.loads(output(["node", Path(__file__).with_name("scenarios.js"), scenario, json.dumps(parameters)]))
