"""Fails for a new route or command until a step uses it through the load balancer."""

import re
from collections.abc import Iterator

from kit.programs import output
from operations.rig import Rig
from report import check


def routes(rig: Rig) -> str:
    paths = rig.api("GET /openapi.json")["paths"]
    # The request just above may not be logged yet.
    del paths["/openapi.json"]
    log = rig.shipped.log.read_text() + rig.round_robin.log.read_text()
    known = [f"{method.upper()} /api/v1{path}" for path, methods in paths.items() for method in methods]
    unused = [route for route in known if not re.search(re.sub(r"\{\w+\}", "[^/ ]+", route) + " (2..|409)\n", log)]
    check(not unused, f"no step uses {unused}")
    return f"{len(known)} routes"


def commands(rig: Rig) -> str:
    def below(*words: str) -> Iterator[str]:
        section = output([str(rig.magpie), "ctl", *words, "-h"], 30).partition("Commands:\n")[2].partition("\n\n")[0]
        for name in re.findall(r"^  (?!help )(\S+)", section, re.MULTILINE):
            yield " ".join((*words, name))
            if not words:
                yield from below(name)

    known = list(below())
    unused = [command for command in known if not any(f"{line} ".startswith(f"{command} ") for line in rig.commands)]
    check("user add" in known and not unused, f"no step uses {unused}")
    return f"{len(known)} commands"


STEPS = {"every route has passed the load balancer": routes, "every command has passed the load balancer": commands}
