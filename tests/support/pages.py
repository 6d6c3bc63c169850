"""A page for tests: its server in a thread."""

import json
import os
import re
import shutil
import threading
import time
from contextlib import contextmanager

import pytest
import yaml

from workflow.monitor.page.server import PageServer, listen
from workflow.state.journal import Journal

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")


@contextmanager
def browser():
    """Debian's Chromium, which can reach only this machine."""
    from playwright.sync_api import sync_playwright

    if CHROMIUM is None:
        message = "Chromium is not installed. Install it with `apt-get install chromium`."
        if os.environ.get("BILLOW_REQUIRE_BROWSER"):  # set by .ci/run
            pytest.fail(message)
        pytest.skip(message)
    with sync_playwright() as driver:
        launched = driver.chromium.launch(
            executable_path=CHROMIUM,
            args=[
                "--disable-background-networking",
                "--disable-component-update",
                "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
            ],
        )
        yield launched
        launched.close()


@contextmanager
def page(folder, *, host="127.0.0.1", protected=True, **options):
    """The address of a server for this folder."""
    listening, token, url = listen(host, protected=protected)
    with PageServer(listening, folder, token=token, **options) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield url
        finally:
            server.shutdown()


def open_unfolded(tab, url):
    tab.goto(url)
    tab.locator("main > details").evaluate_all("all => all.forEach((one) => { one.open = true; })")


def until(true):
    """The test's time limit ends a vain wait."""
    while not true():
        time.sleep(0.02)


def saved_data(html):
    """The answers that a saved page holds."""
    return json.loads(re.search(r'<script id="saved".*?>(.*?)</script>', html, re.DOTALL)[1])


def write_run(folder, held_out, *, lr=0.001, status="ended"):
    """A run that validates every ten steps. Without a `status`, it is running."""
    with Journal(folder / "journal" / "run.jsonl", "run") as journal:
        journal.heartbeat()
        for i, loss in enumerate(held_out, 1):
            journal.write("learner/loss", step=10 * i - 1, value=1.5 * loss)
            journal.write("reduce/update", step=10 * i - 1)
            journal.write("learner/heldout_loss", step=10 * i, value=loss)
        if status:
            journal.write("run/end", value=status)
            (folder / "summary.json").write_text(json.dumps({"status": status}))
    config = {"seed": 1, "learners": {"optimizer": {"lr": lr}}}
    (folder / "config.yaml").write_text(yaml.safe_dump(config))
    return folder
