"""Selects tests. A suite is the file `SUBJECT/test_NAME.py`, or the folder `SUBJECT/NAME/`."""

import pytest

from kit import OUTER

failed_stories: set[str] = set()


def suite_of(item: pytest.Item) -> str:
    return item.path.relative_to(OUTER).parts[1].removeprefix("test_").removesuffix(".py")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leaves out the long or the short tests. `-k NAME` selects exactly that suite, although other tests may have the word in their names."""
    keyword = config.option.keyword
    is_suite = any(suite_of(item) == keyword for item in items)
    selected, deselected = [], []
    for item in items:
        is_other_variant = item.get_closest_marker("short" if config.option.long else "long")
        is_other_suite = is_suite and suite_of(item) != keyword
        (deselected if is_other_variant or is_other_suite else selected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def pytest_collection_finish(session: pytest.Session) -> None:
    if path := session.config.option.list_suites:
        suites: dict[str, set[str]] = {}
        for item in session.items:
            suites.setdefault(suite_of(item), set()).update(marker.name for marker in item.iter_markers())
        path.write_text("".join(f"{' '.join([suite, *sorted(markers)])}\n" for suite, markers in suites.items()))
        pytest.exit(f"{len(suites)} suites", returncode=1 if session.testsfailed else 0)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        failed_stories.add(report.fspath)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("story") and item.nodeid.partition("::")[0] in failed_stories:
        pytest.skip("an earlier step of this story has failed")
