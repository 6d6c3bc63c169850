"""A pytest plug-in that prints each failure at once in CI, where a run may be cut off."""

import os


def pytest_runtest_logreport(report):
    if report.failed and "CI" in os.environ and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\nFAILED {report.nodeid}\n{report.longreprtext[-4000:]}", flush=True)
