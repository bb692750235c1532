"""Fails for a new route or command until a test uses it through the load balancer."""

import re
from collections.abc import Iterator

import pytest

from administration.operations.operator import Operator

pytestmark = pytest.mark.release


def test_every_route_has_passed_the_load_balancer(operator: Operator) -> None:
    paths = operator.api("GET /openapi.json")["paths"]
    # The request just above may not be logged yet.
    del paths["/openapi.json"]
    log = operator.shipped.log.read_text() + operator.round_robin.log.read_text()
    known = [f"{method.upper()} /api/v1{path}" for path, methods in paths.items() for method in methods]
    unused = [route for route in known if not re.search(re.sub(r"\{\w+\}", "[^/ ]+", route) + " (2..|409)\n", log)]
    assert not unused, f"no test uses {unused}"
    print(f"{len(known)} routes")


def test_every_command_has_passed_the_load_balancer(operator: Operator) -> None:
    def below(*words: str) -> Iterator[str]:
        section = "\n".join(re.findall(r"[Cc]ommands:\n(.*?)\n\n", operator.nodes[0].ctl(*words, "-h").stdout, re.DOTALL))
        for name in re.findall(r"^  (?!help )(\S+)", section, re.MULTILINE):
            yield " ".join((*words, name))
            if not words:
                yield from below(name)

    known = list(below())
    unused = [command for command in known if not any(f"{line} ".startswith(f"{command} ") for line in operator.commands)]
    assert "user add" in known and not unused, f"no test uses {unused}"
    print(f"{len(known)} commands")
