"""Writes the results into the manual: the text between `<!-- benchmarks: NAME -->` and `<!-- end -->`, and the plot."""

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
PLOT = "docs/reference/benchmarks.svg"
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
    def compared(title: str, rows: list[Scenario], cell: Callable[[Figures], str], with_command: bool = True, without: str = "") -> str:
        names = [it.name for it in brokers if it.name != without and any((row, it.name) in results for row in rows)]

        def cells(row: Scenario) -> list[str]:
            found = (results.get((row, name), {}) for name in names)
            return [row.title, *[f"`{row.bench}`"] * with_command, *("failed" if it is None else cell(it) if it else "" for it in found)]

        return table([title, *["`magpie bench`"] * with_command, *names], map(cells, rows), 1 + with_command)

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

    saturated = [scenarios.QOS0, scenarios.QOS1, scenarios.FANOUT, scenarios.LARGE, scenarios.SHARED, scenarios.QOS1_ACROSS]
    summary = [*saturated, scenarios.PACED[1, 100], *scenarios.BACKENDS, scenarios.TLS_CONNECT]
    everyday = [scenarios.PACED[1, rate] for rate in (1000, 5000)]
    across = (scenarios.QOS0_ACROSS, scenarios.QOS1_ACROSS, scenarios.QOS2_ACROSS)
    connection_kib = ours(scenarios.HELD, "kib")
    versions = ", ".join(f"{it.name} {it.version}" for it in brokers if it.name != PGO)
    return {
        "method": f"Measured with {versions} on {os.cpu_count()} cores ({processor()}): {method}.",
        "release": f"The following two tables were measured with MagpieMQ {brokers[0].version} on {os.cpu_count()} cores ({processor()}).",
        "messenger": table(
            ["Cluster", "Message with its markers", "Connect with its chat list", "Member list", "Single join", "Imported membership", "Memory per node"], messenger_rows(),
        ),
        "saturated": compared("Load", scenarios.SATURATED, cpu_and_rate),
        "paced": compared("Load", scenarios.EVERYDAY, paced, False),
        "idle": compared("Three nodes", scenarios.IDLE, lambda it: f"{number(it['percent'])}%", False),
        "arrivals": compared("One node", scenarios.ARRIVALS, cpu_and_rate),
        "held": compared("Memory", [scenarios.HELD, scenarios.HELD_TLS], lambda it: f"{number(it['kib'])} KiB"),
        "offline": compared("Messages per second", scenarios.OFFLINE, lambda it: f"{number(it['queued'])} queued, {number(it['delivered'])} delivered"),
        "summary": compared("Load", summary, lambda it: f"{number(it['cpu'])} µs", False, without="NATS"),
        "connection": f"An idle connection without TLS takes {number(connection_kib)} KiB, so 1 GiB holds {number(2**20 / connection_kib)}.",
        "capacity": table(
            ["At saturation", "Deliveries per second and core, all nodes together"],
            ([it.title, number(1e6 / ours(it, "cpu"))] for it in across),
        ),
        "everyday": table(
            ["Below saturation", "Cores, all nodes together"],
            ([it.title, number(ours(it, "cpu") * ours(it, "rate") / 1e6)] for it in everyday),
        ),
    }


def write(brokers: list[Broker], results: Results, method: str) -> None:
    for scenario in scenarios.EVERYDAY:
        for figures in filter(None, (results.get((scenario, it.name)) for it in brokers)):
            figures["is_on_time"] = figures["rate"] >= KEPT_UP * (scenario.rate or 0)
    fill(blocks(brokers, results, method))
    plot([it for it in brokers if it.name != PGO], results)


def fill(texts: dict[str, str]) -> None:
    """Replaces the blocks with these names."""

    def replace(found: re.Match[str]) -> str:
        return f"{found[1]}{texts[found[2]]}\n{found[3]}" if found[2] in texts else found[0]

    for page in (ROOT / name for name in PAGES):
        page.write_text(BLOCK.sub(replace, page.read_text(encoding="utf-8")), encoding="utf-8")


def plot(brokers: list[Broker], results: Results) -> None:
    """Leaves out the rates that a broker has not kept up with."""
    from matplotlib import pyplot, ticker

    pyplot.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "magpie"})
    figure, panels = pyplot.subplots(1, 2, figsize=(10, 4), layout="constrained")
    for panel, (key, title) in zip(panels, (("cpu", "CPU per message, µs"), ("p50", "Median latency, ms")), strict=True):
        for colour, broker in enumerate(brokers):
            for qos, style in ((1, "o-"), (0, "o--")):
                found = ((rate, results.get((it, broker.name))) for (of, rate), it in scenarios.PACED.items() if of == qos)
                if points := [(rate, it[key]) for rate, it in found if it and it["is_on_time"]]:
                    panel.loglog(*zip(*points, strict=True), style, color=f"C{colour}", label=f"{broker.name}, QoS {qos}")
        panel.set(title=title, xlabel="Messages per second across three nodes", xticks=sorted({rate for _, rate in scenarios.PACED}))
        panel.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        for axis in (panel.xaxis, panel.yaxis):
            axis.set_major_formatter("{x:,g}")
        panel.minorticks_off()
        panel.grid(alpha=0.3)
    panels[0].legend()
    figure.savefig(ROOT / PLOT, metadata={"Date": None, "Creator": None})
