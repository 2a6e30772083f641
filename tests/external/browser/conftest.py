"""Headless Chromium and clusters of real processes, for `make test-browser`."""

import shutil
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from aegis_replication._tools.harness.processes import LocalProcesses, free_ports
from tests.support.waiting import HUNG_SECONDS, start_all

SCREENSHOTS = Path(__file__).parents[3] / "build" / "screenshots"


@pytest.fixture(scope="session")
def browser():
    """The Chromium on PATH."""
    program = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    assert program, "chromium is not on PATH: install it (Debian: apt-get install chromium)"
    expect.set_options(timeout=HUNG_SECONDS * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program)


@pytest.fixture
def page(browser):
    """A tab. The test fails after a script error, a violation of the security policy, or a request to another page."""
    context = browser.new_context(viewport={"width": 1200, "height": 600}, ignore_https_errors=True)
    tab, errors, urls = context.new_page(), [], []
    tab.set_default_timeout(HUNG_SECONDS * 1000)
    tab.on("pageerror", errors.append)
    tab.on("console", lambda message: "Failed to load resource" in message.text or errors.append(message.text))
    tab.on("request", lambda request: urls.append(request.url))
    yield tab
    context.close()
    assert not errors
    assert all(url.split("/")[2].startswith("127.0.0.1:") and url.endswith(("/ui", "/ui/state")) for url in urls)


@pytest.fixture
def screenshot(page):
    """Saves the whole page in build/screenshots."""
    return lambda name: page.screenshot(path=SCREENSHOTS / f"{name}.png", full_page=True)


@pytest.fixture
def start_cluster(tmp_path):
    """Starts three nodes with HTTP ports. Takes the options of LocalProcesses."""
    clusters = []

    def start(**options):
        ports = free_ports(9)
        clusters.append(LocalProcesses(tmp_path / "cluster", ports=ports[:6], http_ports=ports[6:], **options))
        start_all(clusters[-1])
        return clusters[-1]

    yield start
    for cluster in clusters:
        cluster.kill_all()
