"""A pytest plug-in that runs the suites which `budget` chooses, and the longest files first.

`python -m tests.support.schedule` prints what CI would run and leave out in this checkout.
"""

from collections import Counter

import pytest

from tests.support.budget import CI_S, Budget
from tests.support.durations import recorded, suite_of
from tests.support.unchanged import ROOT, SETTINGS, changed_files, commit_number, why_due


def pytest_addoption(parser):
    parser.addoption("--budget", action="store_true", help="leave out what CI leaves out")
    parser.addoption("--part", type=int, help="run this part of all tests, counted from 1")


def pytest_configure(config):
    part = config.getoption("--part")
    if part is not None:
        count = len(Budget(*recorded()).parts())
        if not 1 <= part <= count:
            raise pytest.UsageError(f"There is no part {part}. The parts are 1 to {count}.")


def selection(budget, found, *, within_budget, part):
    """Return which of the suites that pytest has found are to run. Unrecorded ones are not lost."""
    unrecorded = found - budget.suites.keys()
    if within_budget:
        return {*budget.of_kind("fast"), *budget.choose(why_due, commit_number()), *unrecorded}
    if part is not None:
        return {*budget.parts()[part - 1], *(unrecorded if part == 1 else ())}
    return found


@pytest.hookimpl(trylast=True)  # after the selection by markers
def pytest_collection_modifyitems(config, items):
    budget = Budget(*recorded())
    suites = {item: suite_of(item) for item in items}
    found = set(suites.values())
    wanted = selection(
        budget, found, within_budget=config.getoption("--budget"), part=config.getoption("--part")
    )
    config.hook.pytest_deselected(items=[item for item in items if suites[item] not in wanted])
    items[:] = [item for item in items if suites[item] in wanted]
    if hasattr(config, "workerinput"):  # so that the processes finish together
        seconds = Counter()
        for suite in sorted(found & wanted):
            seconds[suite.file] += budget.suites.get(suite, 0)
        items.sort(key=lambda item: -seconds[suites[item].file])


def pytest_sessionfinish(session, exitstatus):
    """A selection may have no serial test, or only those."""
    selects = session.config.getoption("--budget") or session.config.getoption("--part")
    if selects and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK


def describe(budget, chosen):
    """Yield the lines of a plan."""
    yield "Left out, with the recorded seconds of one process:"
    for suite, seconds in budget.suites.items():
        if suite.kind != "fast" and suite not in chosen:
            yield f"{seconds:7.0f}  {suite.file} ({suite.label})"
    yield "Selected:"
    by_reason = Counter()
    for suite, reason in chosen.items():
        by_reason[reason] += budget.suites[suite]
    for reason, seconds in by_reason.items():
        yield f"{seconds:7.0f}  {reason}"
    yield f"CI should take {budget.ci_s(chosen) / 60:.0f} of its {CI_S // 60} minutes."
    if budget.ci_s(chosen) > CI_S:
        yield "The changes take too much of the budget. Renew `passed` in tests/groups.toml."
    yield f"`make test-all` runs everything, at once or with PART=1 to {len(budget.parts())}."


if __name__ == "__main__":
    budget = Budget(*recorded())
    print(*describe(budget, budget.choose(why_due, commit_number())), sep="\n")
    if changed_files(ROOT, SETTINGS["passed"]) is None:
        print(f"Git does not know the commit {SETTINGS['passed']}, so all files count as changed.")
