"""The rows that measurements yield, their goals, and the Markdown table."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from report import check, say


@dataclass(frozen=True)
class Row:
    name: str
    value: float
    unit: str = ""
    # Only counts have a goal, because times depend on the machine.
    at_most: float | None = None

    def text(self, number: float) -> str:
        return f"{round(number, 2):,.10g} {self.unit}".strip()


# Starts a cluster of the given binary, and yields what it measures there.
Measurement = Callable[[Path], Iterable[Row]]


class Table:
    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.baseline: dict[str, str] = {}

    def add_baseline(self, measure: Measurement, magpie: Path) -> None:
        for row in measure(magpie):
            self.baseline[row.name] = row.text(row.value)

    def add(self, measure: Measurement, magpie: Path) -> None:
        missed = []
        for row in measure(magpie):
            self.rows.append(row)
            if row.at_most is not None and row.value > row.at_most:
                missed.append(f"{row.name}: {row.text(row.value)}, but the goal is at most {row.text(row.at_most)}")
        check(not missed, "; ".join(missed))

    def show(self) -> None:
        say("\n| | baseline | this build | at most |\n|---|---|---|---|")
        for row in self.rows:
            goal = "" if row.at_most is None else row.text(row.at_most)
            say(f"| {row.name} | {self.baseline.get(row.name, '')} | {row.text(row.value)} | {goal} |")
        say("")
