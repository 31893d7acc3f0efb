"""Tests the console in a real browser while one group is frozen and a replica of the other group is down."""

import itertools
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import pytest

from postingengine import Account, Client, Flag, id_of_name
from tests.support.browser import (
    NEEDS_CHROMIUM,
    PHONE,
    SCREENSHOT_FOLDER,
    Window,
    frozen,
    launch_chromium,
    paying,
    start_console,
)
from tests.support.processes.backed_up_cluster import back_up
from tests.support.processes.cluster import Cluster

pytestmark = [pytest.mark.long, NEEDS_CHROMIUM]

PAGES: Final = ("/", "/load", "/open", "/books", "/subscriptions")
REPORTS: Final = ("/trial-balance", "/trial-balance?start=2020-01-01&by=account", "/accounts?start=2020-01-01")
ASSETS_BYTES_MAX: Final = 40 * 1024
MEMORY_KIB_MAX: Final = 100 * 1024
ALICE, SHOP, BANK = (id_of_name(name) for name in ("alice", "shop", "bank"))
INVOICE: Final = id_of_name("invoice 1")
METADATA: Final = {"order": "17", "note": "<img src=x>" + "w" * 480}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("console") / "cluster", replicas=3, groups=2)
    made.start(*made.nodes, "router")
    made.describe()
    yield made
    made.close()


@pytest.fixture(scope="module")
def payments(cluster: Cluster) -> list[str]:
    """The ids of some payments with one reference, and of a hold."""
    with Client(cluster.router, timeout_s=60) as client:
        client.create_accounts([Account(one, ledger=1) for one in (ALICE, SHOP, BANK)])
        pairs = itertools.islice(itertools.cycle([(BANK, ALICE), (ALICE, SHOP), (SHOP, BANK)]), 30)
        paid = [client.post(*pair, 100 + n, ledger=1, reference=INVOICE) for n, pair in enumerate(pairs)]
        held = client.reserve(ALICE, SHOP, 250, ledger=1, reference=INVOICE, metadata=METADATA)
    return [str(one.id) for one in (*paid, held)]


@pytest.fixture(scope="module")
def address(cluster: Cluster, payments: list[str]) -> str:
    (cluster.folder / "chart.toml").write_text('100 = { name = "Cash", normal = "debit" }')
    return start_console(cluster)


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    with launch_chromium() as browser:
        yield browser


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_console_pages_fit_a_phone_screen_without_horizontal_scrolling(
    chromium: Any, address: str, payments: list[str], scheme: str
) -> None:
    with Window(chromium, address, viewport=PHONE, color_scheme=scheme) as window:
        account_pages = (
            f"/account/{ALICE}",
            f"/account/{ALICE}/history",
            "/account-list?status=any",
            f"/transfers?account={ALICE}",
        )
        for path in (*PAGES, f"/transfer/{payments[-1]}", f"/find?q={INVOICE}", *account_pages, *REPORTS):
            window.page.goto(path)
            assert window.page.locator("h1").count() == 1
            widths = window.page.evaluate("[document.documentElement.scrollWidth, innerWidth]")
            assert widths[0] <= widths[1], path


def test_console_search_opens_a_transfer_using_only_the_keyboard(
    chromium: Any, address: str, payments: list[str]
) -> None:
    with Window(chromium, address) as window:
        page = window.page
        page.goto("/")
        page.keyboard.press("/")
        page.keyboard.type(payments[0])
        page.keyboard.press("Enter")
        page.wait_for_url(f"**/transfer/{payments[0]}")
        assert "Posted" in page.locator(".outcome").inner_text()
        page.keyboard.press("Tab")
        assert page.evaluate("document.activeElement.textContent") == "Skip to the page"


def test_console_metadata_link_lists_the_transfers_with_that_key_and_value(
    chromium: Any, address: str, payments: list[str]
) -> None:
    with Window(chromium, address) as window:
        page = window.page
        page.goto(f"/transfer/{payments[-1]}")
        assert page.locator(".pairs a").all_inner_texts() == [f"note={METADATA['note']}", "order=17"]
        page.get_by_role("link", name="order=17").click()
        page.wait_for_url("**/find?pair=*")
        assert page.locator("tbody th a.id").all_inner_texts() == payments[-1:]


def test_console_links_from_the_blocked_accounts_to_a_history(chromium: Any, cluster: Cluster, address: str) -> None:
    ida, reason = id_of_name("ida"), "Case " + "7" * 250
    with Client(cluster.router, timeout_s=60) as client:
        client.create_account(Account(ida, 1, balance_max=15_000_000))
        client.update_account(client.account(ida).changed(credit_block=reason))
        assert client.post(BANK, ida, 4321, ledger=1).refused
    with Window(chromium, address, viewport=PHONE) as window:
        page = window.page
        page.goto("/")
        for link, url in (("By status", "**/account-list"), ("ida", f"**/{ida}"), ("History", "**/history")):
            page.get_by_role("link", name=link).click()
            page.wait_for_url(url)
            assert reason in page.locator("main").inner_text()
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), link
        assert "43.21" in page.locator("#declined").inner_text()
        assert "Maximum balance: 150,000.00 EUR" in page.locator("#changes").inner_text()


def test_console_links_from_the_trial_balance_to_an_account_page(chromium: Any, cluster: Cluster, address: str) -> None:
    cash, ann, bob = (id_of_name(name) for name in ("Assets:Bank:Main", "Sellers:EU:Ann", "Sellers:US:Bob"))
    with Client(cluster.router, timeout_s=60) as client:
        client.create_accounts([Account(cash, 1, code=100), Account(ann, 1, code=210), Account(bob, 1, code=210)])
        for seller, amount, month in ((ann, 120_000, 1), (bob, 3_450, 2), (bob, 99, 3)):
            assert client.post(cash, seller, amount, ledger=1, effective_at=datetime(2025, month, 5, tzinfo=UTC)).posted
    with Window(chromium, address) as window:
        page = window.page
        page.goto("/")
        page.get_by_role("link", name="Trial balance").click()
        page.get_by_label("From").fill("2025-02-01")
        page.get_by_label("To the end of").fill("2025-02-28")
        page.get_by_label("Dates by").select_option("value")
        page.get_by_role("button", name="Show").click()
        page.wait_for_url("**/trial-balance?*")
        cash_line = " ".join(page.get_by_role("row", name="100 Cash").inner_text().split())
        assert cash_line == "100 Cash 1 1,200.00 Dr 34.50 0.00 1,234.50 1,234.50 Dr"
        assert page.get_by_text("Debits equal credits").is_visible()
        with page.expect_download() as download:
            page.get_by_role("link", name="Download CSV").click()
        assert download.value.suggested_filename == "trial-balance-2025-02-28.csv"
        assert ",100,Cash,1,1200.00,34.50,0.00,1234.50,0.00,1234.50,debit," in Path(download.value.path()).read_text()

        for link in ("100 Cash", "Assets", "Bank"):
            page.get_by_role("link", name=link).click()
        page.get_by_role("link", name="Main").wait_for()
        assert "1,234.50 Dr" in page.locator("tfoot").inner_text(), "the links keep the dates"
        page.get_by_role("link", name="Main").click()
        assert page.locator(".sums").inner_text().split()[:3] == ["debit", "balance", "1,235.49"]


@pytest.mark.parametrize("viewport", [{"width": 1280, "height": 800}, PHONE], ids=["desk", "phone"])
def test_support_finds_a_customer_by_number_and_sees_the_dispute_and_the_refund_of_a_payment(
    chromium: Any, cluster: Cluster, address: str, viewport: dict[str, int]
) -> None:
    def check_page(step: str, *texts: str) -> None:
        page.get_by_text("As of").wait_for()
        if SCREENSHOT_FOLDER in os.environ:
            page.screenshot(path=Path(os.environ[SCREENSHOT_FOLDER], f"{number}-{step}.png"), full_page=True)
        shown = " ".join(page.locator("main").inner_text().split())
        assert not [text for text in texts if text not in shown], shown
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), step

    number = viewport["width"]
    wallet, savings, cafe = (id_of_name(name) for name in (f"Wallet {number}", f"Savings {number}", f"Café {number}x"))
    with Client(cluster.router, timeout_s=60) as client:
        client.create_accounts(
            [Account(wallet, 1, owner="cards"), Account(savings, 1, owner="cards"), Account(cafe, 1)]
        )
        client.post(BANK, wallet, 20_000, ledger=1, description="Salary")
        payment = client.post(wallet, cafe, 6000, ledger=1, description="Dinner <b>for two</b>", reference=f"b{number}")
        refund = client.reverse(payment.id, amount=2500)
        client.reserve(wallet, cafe, 1500, ledger=1, description="Table deposit", expires_after_s=7 * 86_400)
        client.post(wallet, BANK, 3000, ledger=1, description="Seizure", flags=Flag.FORCE)
        client.annotate(payment.id, {"dispute": "open", "case": f"D-{number}"})
        client.annotate(payment.id, {"dispute": "refunded", "note": "<img src=x>"})
    with Window(chromium, address, viewport=viewport) as window:
        page = window.page
        page.goto("/")
        page.get_by_role("searchbox").fill(str(number))
        page.keyboard.press("Enter")
        check_page("search", f"Wallet {number}", f"Savings {number}", "owner cards")

        page.get_by_role("link", name=f"Wallet {number}").click()
        page.get_by_label("From").fill("2020-01-01")
        page.get_by_role("button", name="Show").click()
        page.wait_for_url("**/account/*start=2020-01-01*")
        check_page("account", "owner cards", "refund of the original payment", "FORCE", "Days start at")
        assert f"Café {number}x" in page.locator("#outgoing").inner_text()

        page.get_by_role("link", name=str(payment.id)).click()
        page.wait_for_url(f"**/transfer/{payment.id}")
        check_page("payment", "Dinner <b>for two</b>", "refunded 25.00 EUR", "Set dispute=open", "note=<img src=x>")
        assert "dispute=refunded" in page.locator(".facts").inner_text()
        assert str(refund.id) in page.locator("#changes").inner_text()

        page.get_by_role("link", name=f"case=D-{number}").click()
        page.wait_for_url("**/transfers?*")
        check_page("disputes", str(payment.id))
        page.get_by_label("Annotation", exact=True).fill("")
        page.get_by_label("Flag").select_option("force")
        page.get_by_role("button", name="Show").click()
        page.wait_for_url("**flag=force*")
        check_page("overrides", "Seizure")
        page.locator("tbody th a.id").first.click()
        page.wait_for_url("**/transfer/*")
        check_page("seizure", "FORCE This flag skips")


def test_health_page_shows_a_new_backup_without_a_reload(
    chromium: Any, cluster: Cluster, address: str, tmp_path: Path
) -> None:
    with Window(chromium, address) as window:
        window.page.goto("/")
        window.page.locator("#backup").get_by_text("no backup has reached").wait_for()
        back_up(cluster, tmp_path / "archive")
        window.page.locator("#backup .good").get_by_text(" ago").wait_for()
        if SCREENSHOT_FOLDER in os.environ:
            window.page.screenshot(path=Path(os.environ[SCREENSHOT_FOLDER], "health.png"))


def test_console_updates_live_in_more_tabs_than_the_browsers_connection_limit(chromium: Any, address: str) -> None:
    """A browser opens six connections to a host; a stream each would leave none for the seventh page."""
    with Window(chromium, address) as window:
        pages = [window.page, *(window.context.new_page() for _ in range(9))]
        for page in pages:
            page.goto("/")
        for page in pages:
            window.until("plots[0]?.plot.data[0].length > 1 && heard > performance.timeOrigin + 3000", page)


def test_console_page_retries_after_its_first_request_fails(chromium: Any, address: str) -> None:
    with Window(chromium, address) as window:
        asked = list[str]()

        def answer(route: Any) -> None:
            asked.append(route.request.url)
            if len(asked) == 1:
                route.abort()
            elif len(asked) == 2:
                route.fulfill(status=503, body="No answer.")
            else:
                route.continue_()

        window.context.route("**/now", answer)
        window.page.goto("/")
        window.until("plots[0]?.plot.data[0].length > 1")
        window.page.evaluate("followers.forEach((add) => add({ at_s: 4e9, transfers: [], waited: [], refused: [] }))")
        window.until("plots[0].plot.data[0].at(-1) < 4e9")  # a clock was set back, and the plot goes on
        assert len(asked) == 3
        assert len(window.wrong) == 2
        window.wrong.clear()  # what the browser says of both


def test_console_names_an_unresponsive_group_and_shows_a_gap_in_the_chart(
    chromium: Any, cluster: Cluster, address: str
) -> None:
    with Window(chromium, address, viewport={"width": 1180, "height": 760}) as window, paying(cluster):
        page, strip = window.page, window.page.locator("#strip")
        page.goto("/")
        window.until("plots[0]?.plot.data[2].filter((rate) => rate > 0).length > 3")
        with frozen(cluster, cluster.replicas_of(1)):
            cluster.kill("c")
            strip.get_by_text("Group 1 does not answer").wait_for()
            strip.get_by_text("Replica 0/c is unresponsive").wait_for()
            window.until("plots[0]?.plot.data[2].at(-1) === null && plots[0].plot.data[1].at(-1) > 0")
            for path in PAGES:
                page.goto(path)
                assert "Group 1 does not answer" in strip.inner_text(), path
        page.goto("/")
        strip.get_by_text("Group 1").wait_for(state="detached")


def test_console_stays_within_its_asset_size_and_memory_budgets(chromium: Any, cluster: Cluster, address: str) -> None:
    with Window(chromium, address) as window:
        files = list[Any]()
        window.page.on("requestfinished", lambda asked: files.append(asked) if "/static/" in asked.url else None)
        window.page.goto("/")
        sizes = [one.sizes()["responseBodySize"] for one in files]
        assert len(sizes) >= 4 and 0 < sum(sizes) <= ASSETS_BYTES_MAX, sizes
        status = Path(f"/proc/{cluster.running['console'].pid}/status").read_text()
        (peak_kib,) = (int(line.split()[1]) for line in status.splitlines() if line.startswith("VmHWM:"))
        assert peak_kib <= MEMORY_KIB_MAX, "after all the tests above"
