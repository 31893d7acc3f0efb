"""Opens the console of a test cluster in Debian's Chromium, and puts that cluster under load or freezes a part of it.

Importing this module skips the importing test file if Playwright is missing.
"""

import os
import random
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import pytest

from postingengine import Account, Client, Fault, Id
from tests.support.ports import LOOPBACK, free_port
from tests.support.processes.cluster import Cluster, started

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed: `make long` installs it")
CHROMIUM: Final = shutil.which("chromium")
NEEDS_CHROMIUM: Final = pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed: `make debian` installs it")
SCHEME: Final = "http"
WAIT_MS: Final = 60_000
POLL_S: Final = 0.1
PHONE: Final = {"width": 360, "height": 740}
DESK: Final = {"width": 1280, "height": 800}
SCREENSHOT_FOLDER: Final = "CONSOLE_SCREENSHOT_FOLDER"
"""The environment variable that names a folder for pictures of the tested pages."""
_CELLS_OFF_SCREEN: Final = """[...document.querySelectorAll("main :is(td, dd, td *, dd *, tbody th *)")]
    .map((cell) => [cell.getBoundingClientRect(), cell.textContent])
    .filter(([box]) => box.left < 0 || box.right > innerWidth).map(([, text]) => text)"""


def start_console(cluster: Cluster, *options: str) -> str:
    """Start the console as a new program, as users do, and return its address. It stops with the cluster."""
    name, address = "-".join(("console", *options)), f"{LOOPBACK}:{free_port()}"
    output = cluster.folder / f"{name}.txt"
    output.touch()
    cluster.running[name] = started(
        ["console", "--folder", str(cluster.folder), "--listen", address, *options], output, {}
    )
    deadline_s = time.monotonic() + WAIT_MS / 1000
    while "The console is at" not in (text := output.read_text()):
        assert time.monotonic() < deadline_s, text
        time.sleep(POLL_S)
    return address


@contextmanager
def launch_chromium() -> Iterator[Any]:
    """Run a browser without a window until the block ends."""
    with playwright.sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        yield browser
        browser.close()


class Window:
    """A browser page that fails the test if it logs an error or sends a request to another address."""

    def __init__(self, browser: Any, address: str, **options: Any) -> None:
        self.context = browser.new_context(base_url=f"{SCHEME}://{address}", **options)
        self.context.set_default_timeout(WAIT_MS)
        self.page = self.context.new_page()
        self.wrong: list[str] = []
        self.page.on("console", lambda said: self.wrong.append(said.text) if said.type == "error" else None)
        self.page.on("pageerror", lambda error: self.wrong.append(str(error)))
        self.page.on("request", lambda asked: self.wrong.append(asked.url) if address not in asked.url else None)

    def __enter__(self) -> Window:
        return self

    def until(self, expression: str, page: Any = None) -> None:
        """Wait until something holds on a page. Playwright's own way needs `eval` there, which the console forbids."""
        deadline_s = time.monotonic() + WAIT_MS / 1000
        while not (page or self.page).evaluate(expression):
            assert time.monotonic() < deadline_s, expression
            time.sleep(POLL_S)

    def read(self, selector: str = "main") -> str:
        """Return the visible text of an element, with single spaces."""
        return " ".join(self.page.locator(selector).inner_text().split())

    def visit(self, path: str, selector: str = "main") -> str:
        """Open a page, and return the visible text of an element. An error page counts as a page."""
        self.page.goto(path)
        self.wrong[:] = [text for text in self.wrong if "the server responded with a status of" not in text]
        return self.read(selector)

    def reload_until(self, path: str, text: str, selector: str = "main") -> str:
        """Open a page until an element has a text, and return that element's text."""
        deadline_s = time.monotonic() + WAIT_MS / 1000
        while True:
            self.visit(path)
            if text in (shown := " ".join(" ".join(self.page.locator(selector).all_inner_texts()).split())):
                return shown
            assert time.monotonic() < deadline_s, self.read("body")
            time.sleep(5 * POLL_S)

    def walk_list(self, name: str, row_selector: str = "tbody th") -> list[str]:
        """Follow a list to its last page, and return the text of each row. Every page must state a count."""
        rows = list[str]()
        while True:
            assert self.page.locator(f"#{name}").count(), (self.page.url, self.read())
            rows += (" ".join(text.split()) for text in self.page.locator(f"#{name} {row_selector}").all_inner_texts())
            count, link = self.read(f"#{name} h2 .count"), self.page.locator(f"#{name} a[rel=next]")
            if not link.count():
                assert count == f"{len(rows)}" or count.split(", ")[0].endswith(f" of {len(rows)}"), (name, count)
                return rows
            assert " of " in count or "more may follow" in count, (name, count)
            with self.page.expect_navigation():
                link.click()

    def photograph(self, name: str) -> None:
        """Assert that the page fits both a desk's and a phone's screen, and save pictures if that was asked for."""
        for viewport in (PHONE, DESK):
            self.page.set_viewport_size(viewport)
            self.until("document.documentElement.scrollWidth <= innerWidth")
            assert not self.page.evaluate(_CELLS_OFF_SCREEN), name
            if folder := os.environ.get(SCREENSHOT_FOLDER):
                clip = {"x": 0, "y": 0, "width": viewport["width"], "height": 1700}
                self.page.screenshot(path=Path(folder, f"{name}-{viewport['width']}.png"), full_page=True, clip=clip)

    def __exit__(self, *_: object) -> None:
        self.context.close()
        assert not self.wrong


@contextmanager
def paying(cluster: Cluster) -> Iterator[None]:
    """Post within each group, a few dozen times per second, until the block ends."""
    is_over = threading.Event()

    def pay(group: int, accounts: list[Id]) -> None:
        with Client(cluster.router, timeout_s=1) as client:
            while not is_over.wait(0.01 + 0.01 * group):
                with suppress(Fault):
                    client.post(*random.sample(accounts, 2), 1, ledger=1)

    with Client(cluster.router, timeout_s=60) as client:
        client.create_accounts([Account(number, ledger=1) for number in range(1, 17)])
        homes = [(one.balance.read_at.group, one.id) for one in client.accounts(range(1, 17)) if one is not None]
    sharing = [
        threading.Thread(target=pay, args=(group, [id for home, id in homes if home == group])) for group in (0, 1)
    ]
    for one in sharing:
        one.start()
    try:
        yield
    finally:
        is_over.set()
        for one in sharing:
            one.join()


@contextmanager
def frozen(cluster: Cluster, names: list[str]) -> Iterator[None]:
    """Pause processes until the block ends."""
    for name in names:
        cluster.running[name].send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for name in names:
            cluster.running[name].send_signal(signal.SIGCONT)
