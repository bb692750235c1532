"""The table of costs, and their goals. With a baseline, each test runs once for each binary."""

from collections import defaultdict

import pytest

COLUMNS = ("baseline", "this build", "at most")


def pytest_generate_tests(metafunc):
    if metafunc.config.option.baseline:
        metafunc.parametrize("is_baseline", [True, False], ids=["baseline", "this_build"])


@pytest.fixture
def is_baseline():
    return False


@pytest.fixture
def magpie(magpie, baseline, is_baseline):
    return baseline if is_baseline else magpie


@pytest.fixture(scope="package")
def table():
    rows = defaultdict(dict)
    yield rows
    print(f"\n\n| | {' | '.join(COLUMNS)} |\n|---|---|---|---|")
    for name, cells in rows.items():
        print(f"| {name} | {' | '.join(cells.get(column, '') for column in COLUMNS)} |")


@pytest.fixture
def record(table, is_baseline, subtests):
    """Adds a figure to the table. A missed goal fails the test, which still continues. Only counts have a goal, because times depend on the machine."""

    def add(name: str, value: float, unit: str = "", at_most: float | None = None) -> None:
        def text(number: float) -> str:
            return f"{round(number, 2):,.10g} {unit}".strip()

        table[name]["baseline" if is_baseline else "this build"] = text(value)
        if at_most is not None and not is_baseline:
            table[name]["at most"] = text(at_most)
            with subtests.test(name):
                assert value <= at_most

    return add
