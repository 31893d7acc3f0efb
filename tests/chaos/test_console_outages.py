"""Tests in a real browser the console's pages for operators while a part of the cluster is down or unhealthy."""

import re
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from engine.config import HOT_WINDOW_S_MAX
from engine.storage.balance_errors import BALANCE_ERRORS_FILE
from postingengine import Account, Client, Fault, Flag, Transfer, id_of_name
from tests.support.browser import NEEDS_CHROMIUM, Window, frozen, launch_chromium, start_console
from tests.support.processes.backed_up_cluster import back_up
from tests.support.processes.cluster import Cluster, run

pytestmark = [pytest.mark.long, NEEDS_CHROMIUM]

FALSE_COMFORT = re.compile(
    r"are balanced:|Debits equal credits$|\bNone\b|Nothing|No (lines|account|transfer|relay|payment)"
)


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    with launch_chromium() as browser:
        yield browser


def start(cluster: Cluster) -> tuple[list[Any], list[Any]]:
    """Start a cluster, and return named accounts of group 0 and of group 1."""
    cluster.start(*cluster.nodes, "router")
    cluster.describe()
    ids = [id_of_name(f"account {number}") for number in range(16)]
    with Client(cluster.router, timeout_s=60) as client:
        client.create_accounts([Account(id, 1) for id in ids])
        groups = [account.balance.read_at.group for account in client.accounts(ids)]
    first, second = ([id for id, own in zip(ids, groups, strict=True) if own == group] for group in (0, 1))
    return first, second


@pytest.mark.parametrize("outage", ["one group", "one frozen group", "all groups", "the router"])
def test_every_page_names_what_it_could_not_read(chromium: Any, tmp_path: Path, outage: str) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1, groups=2)) as cluster:
        (here, *_), (there, *_) = start(cluster)
        with Client(cluster.router, timeout_s=60) as client:
            payment = client.post(here, there, 5, ledger=1).id
        options = ("--server", cluster.router) if outage == "the router" else ()
        with Window(chromium, start_console(cluster, *options)) as window:
            window.reload_until("/books", "The books are balanced")
            links = window.page.locator("nav a").evaluate_all("(links) => links.map((link) => link.pathname)")
            paths = [path for path in links if path not in ("/", "/transfers")]
            paths += ["/financial-statements?period=2025-11", "/transfers?flag=force", "/find?q=nobody", "/transfer/77"]
            paths += [f"/transfer/{payment}", f"/account/{there}/statement.csv", "/trial-balance.csv"]
            paths += [f"/account/{id}{page}" for id in (here, there) for page in ("", "?period=2025-11", "/history")]
            killed = {"one group": ["1a"], "all groups": ["a", "1a"], "the router": ["router"]}.get(outage, [])
            culprit = f"router at {cluster.router}" if outage == "the router" else "group 1"
            cluster.kill(*killed)
            with frozen(cluster, [] if killed else ["1a"]):
                # The console has not noticed the outage yet, so only the page's deadline ends this report.
                assert "Could not be read" in window.visit("/financial-statements?period=2025-11")
                window.reload_until("/", culprit[1:], "#strip")
                assert ("unresponsive" in window.read("section.group:has-text('Group 1')")) == (outage != "the router")
                assert "Not known" in window.read("#events") or "perhaps incomplete" in window.read("#events")
                window.photograph(f"health-{outage}")
                for path in paths:
                    shown = window.visit(path)
                    notices = " ".join(window.page.locator(".unread").all_inner_texts()).lower()
                    assert culprit in notices, (path, shown)
                    assert not FALSE_COMFORT.search(shown), (path, shown)
                    assert not window.page.locator("main > .good, h2 .good").count(), (path, shown)
                    if outage.startswith("one") and path.startswith(f"/account/{here}?"):
                        assert "-0.05 EUR" in shown
                    if outage.startswith("one") and path in ("/books", f"/transfer/{payment}"):
                        window.photograph(f"outage-{path.split('/')[1]}")


def test_old_refusal_is_not_known_instead_of_undecided_while_a_group_is_down(chromium: Any, tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1, groups=2)) as cluster:
        (here, blocked_here, *_), (there, blocked_there, *_) = start(cluster)
        with Client(cluster.router, timeout_s=60) as client:
            for id in (blocked_here, blocked_there):
                client.update_account(client.account(id).changed(credit_block="Case 1", debit_block="Case 1"))
            pairs = [(here, blocked_there), (blocked_there, here), (there, blocked_here), (blocked_here, there)]
            transfers = [Transfer(*pair, 5, 1) for pair in pairs]
            for pair in pairs:
                transfers += [Transfer(here, there, 5, 1, flags=Flag.LINKED), Transfer(*pair, 5, 1)]
            ids = [result.id for result in client.post_batch(transfers).results()]
        with Window(chromium, start_console(cluster)) as window:
            assert all("blocked" in window.visit(f"/transfer/{id}", ".outcome") for id in ids)
            cluster.kill("1a")
            window.reload_until("/", "roup 1", "#strip")
            headlines = list[str]()
            for id in ids:
                window.visit(f"/transfer/{id}")
                headlines += window.page.locator(".outcome").all_inner_texts()
            unknown = [text for text in headlines if "blocked" not in text]
            assert unknown, headlines
            assert all("not known" in text.lower() and "Group 1 is unavailable" in text for text in unknown), unknown
            assert not re.search("not decided|unspecified", window.visit(f"/account/{here}/history"))


def test_open_page_lists_all_stuck_payments_and_the_reservations_after_them(chromium: Any, tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1, groups=2)) as cluster:
        (payer, payee, *_), (there, *_) = start(cluster)
        with Client(cluster.router, timeout_s=60) as client:
            reservation = client.reserve(payer, payee, 5, ledger=1).id
            client.post(payer, there, 1, ledger=1)
        with Window(chromium, start_console(cluster)) as window, frozen(cluster, ["1a"]):
            with Client(cluster.router, timeout_s=5) as client, suppress(Fault):
                client.post_batch([Transfer(payer, there, 1, 1) for _ in range(160)]).results()
            window.reload_until("/open", "1 to 100, more may follow", "#transactions h2")
            assert str(reservation) in window.read("#reservations")
            window.photograph("stuck")
            assert len(set(window.walk_list("transactions"))) == 160


def test_cross_group_reservation_is_not_counted_twice_and_becomes_overdue(chromium: Any, tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1, groups=2)) as cluster:
        (here, *_), (there, *_) = start(cluster)
        with Window(chromium, start_console(cluster)) as window, Client(cluster.router, timeout_s=60) as client:
            for pair in ((here, there), (there, here)):  # Group 1 coordinates one of the two.
                client.reserve(*pair, 700, ledger=1)
            window.reload_until("/books", "The books are balanced")
            assert window.page.locator("[data-label=reserved]").all_inner_texts() == ["7.00 EUR"] * 2
            for pair in ((here, there), (there, here)):
                client.reserve(*pair, 5, ledger=1, expires_after_s=5)
            cluster.kill("1a")
            assert not re.search(r" -\d", window.reload_until("/open", "overdue by", "#reservations"))


def test_load_page_ranks_the_accounts_of_all_groups_by_one_total(chromium: Any, tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1, groups=2)) as cluster:
        cluster.config["hot_accounts"] = {"window_s": HOT_WINDOW_S_MAX}
        cluster.path.write_bytes(msgspec.yaml.encode(cluster.config))
        first, second = start(cluster)
        with Client(cluster.router, timeout_s=60) as client:
            for pair, count in ((first[:2], 20), (second[:2], 180)):
                client.post_batch([Transfer(*pair, 1, 1) for _ in range(count)]).results()
        with Window(chromium, start_console(cluster)) as window:
            window.reload_until("/load", "in the cluster", "#hot")
            cells = window.page.locator("#hot tbody tr").evaluate_all(
                "(rows) => rows.map((row) => [1, 2, 3].map((at) => parseFloat(row.cells[at].textContent)))"
            )
            assert [group for group, _, _ in cells] == [1, 1, 0, 0]
            assert cells[0][2] + cells[2][2] == pytest.approx(100, abs=1), "the two pairs make all transfers"
            assert re.search(r"measured over \d+ \w+ and up to \d+ \w+ old", window.read("#hot h2"))
            window.photograph("load")


def test_health_shows_every_warning_of_describe_and_remembers_crashes_and_backups(
    chromium: Any, tmp_path: Path
) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1)) as cluster:
        start(cluster)
        back_up(cluster, tmp_path / "archive")
        with Window(chromium, start_console(cluster)) as window:
            window.reload_until("/", "elected leader", "#events")
            backup = window.reload_until("/", "all groups, up to", "#backup small")
            cluster.stop("a")
            cluster.start("a")
            window.reload_until("/", "restarted", "#events")
            window.reload_until("/", "All 2 processes answer", "#strip .good")
            for _ in range(2):
                cluster.kill("a")
                cluster.start("a")
                cluster.describe()
            window.reload_until("/", "has restarted after a crash 2 times", "#strip")
            assert not window.page.locator("#strip .good").count()
            assert (window.read("#backup small"), window.read("#events").count("after a crash")) == (backup, 2)

            cluster.stop("a")
            (cluster.data_folder("a") / BALANCE_ERRORS_FILE).write_text("2027-01-01T00:00:00Z: debits differ by 777\n")
            cluster.config["limits"] = {**cluster.config.get("limits", {}), "disk_free_bytes_min": 1 << 60}
            cluster.path.write_bytes(msgspec.yaml.encode(cluster.config))
            cluster.start("a")
            window.reload_until("/", "out of space", "#groups")
            severe = " ".join(window.page.locator("#strip .bad").all_inner_texts())
            assert "did not balance" in severe and "disk" in severe
            assert "writes are refused" in severe and "differ by 777" in severe
            output = run("describe", "--server", cluster.router).stdout
            notes = [line.removeprefix("note: ") for line in output.splitlines() if line.startswith("note: ")]
            without_figures = re.sub(r"[\d.,]+", "", window.read("#strip").lower())
            assert len(notes) >= 3 and all(re.sub(r"[\d.,]+", "", note.lower()) in without_figures for note in notes)
            window.photograph("health-warnings")
        with Window(chromium, start_console(cluster, "--only", "health")) as window:
            assert "differ by" not in window.reload_until("/", "did not balance", "#strip")
