"""Writes the results into the manual: the text between `<!-- benchmarks: NAME -->` and `<!-- end -->`."""

import os
import platform
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from benchmarks.comparison import scenarios
from benchmarks.comparison.brokers import PGO, Broker
from benchmarks.comparison.scenarios import Figures, Scenario
from kit import ROOT

PAGES = ("README.md", "docs/reference/benchmarks.md", "docs/guides/sizing.md")
BLOCK = re.compile(r"(<!-- benchmarks: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
# A broker has kept up with a rate if it has delivered this part of it.
KEPT_UP = 0.97

# By scenario and name of the broker. None if a run failed.
Results = dict[tuple[Scenario, str], Figures | None]


def number(value: float) -> str:
    """Two significant digits, which is all that the runs agree on."""
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"


def processor() -> str:
    info = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    found = re.search(r"^model name\s*: (.+)$", info, re.MULTILINE)
    return f"{found[1]} {'with' if 'avx512ifma' in info else 'without'} AVX-512 IFMA" if found else platform.machine()


def table(head: list[str], rows: Iterable[list[str]], left_columns: int = 1) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    rule = "|" + "---|" * left_columns + "---:|" * (len(head) - left_columns)
    return "\n".join([lines[0], rule, *lines[1:]])


def blocks(brokers: list[Broker], results: Results, method: str) -> dict[str, str]:
    def compared(title: str, rows: list[Scenario], cell: Callable[[Figures], str], with_guarantee: bool = True) -> str:
        names = [it.name for it in brokers if any((row, it.name) in results for row in rows)]

        def cells(row: Scenario) -> list[str]:
            found = (results.get((row, name), {}) for name in names)
            return [row.title, *[row.guarantee] * with_guarantee, *("failed" if it is None else cell(it) if it else "" for it in found)]

        return table([title, *["Syncs"] * with_guarantee, *names], map(cells, rows), 1 + with_guarantee)

    def ours(scenario: Scenario, figure: str) -> float:
        figures = results[scenario, brokers[0].name]
        assert figures, f"{scenario.title} failed"
        return figures[figure]

    def cpu_and_rate(it: Figures) -> str:
        return f"{number(it['cpu'])} µs, {number(it['rate'])}/s"

    def paced(it: Figures) -> str:
        return f"{number(it['cpu'])} µs, {number(it['p50'])} ms, {number(it['p99'])} ms" if it["is_on_time"] else f"only {number(it['rate'])}/s"

    def messenger_rows() -> Iterator[list[str]]:
        for scenario in scenarios.MESSENGER:
            for broker in brokers:
                if it := results.get((scenario, broker.name)):
                    times = (f"{number(it[phase] / 1000)} ms" for phase in ("message", "connect", "member_list", "join"))
                    yield [PGO if broker.name == PGO else scenario.title, *times, f"{number(it['import'])} µs", f"{number(it['mib'])} MiB"]

    versions = ", ".join(f"{it.name} {it.version}" for it in brokers if it.name != PGO)
    return {
        "method": f"Measured with {versions} on {os.cpu_count()} cores ({processor()}): {method}.",
        "messenger": table(
            ["Cluster", "Message with its markers", "Connect with its chat list", "Member list", "Single join", "Imported membership", "Memory per node"], messenger_rows(),
        ),
        "many": compared("Load", scenarios.MANY, cpu_and_rate),
        "saturated": compared("Load", scenarios.SATURATED, cpu_and_rate),
        "paced": compared("Load", scenarios.LIGHT, paced),
        "idle": compared("Three nodes", scenarios.IDLE, lambda it: f"{number(it['percent'])}%", False),
        "arrivals": compared("One node", scenarios.ARRIVALS, cpu_and_rate, False),
        "held": compared("Memory", scenarios.HELD, lambda it: f"{number(it['kib'])} KiB", False),
        "summary": compared("Load", scenarios.SUMMARY, lambda it: f"{number(it['cpu'])} µs"),
        "capacity": table(["Load", "Deliveries per second and core, all nodes together"], ([it.title, number(1e6 / ours(it, "cpu"))] for it in scenarios.SIZING)),
    }


def write(brokers: list[Broker], results: Results, method: str) -> None:
    for scenario in scenarios.LIGHT:
        for figures in filter(None, (results.get((scenario, it.name)) for it in brokers)):
            figures["is_on_time"] = figures["rate"] >= KEPT_UP * (scenario.rate or 0)
    fill(blocks(brokers, results, method))


def fill(texts: dict[str, str]) -> None:
    """Replaces the blocks with these names."""

    def replace(found: re.Match[str]) -> str:
        return f"{found[1]}{texts[found[2]]}\n{found[3]}" if found[2] in texts else found[0]

    for page in (ROOT / name for name in PAGES):
        page.write_text(BLOCK.sub(replace, page.read_text(encoding="utf-8")), encoding="utf-8")
