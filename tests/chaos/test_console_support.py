"""Tests in a real browser the console's pages for support staff: payments, statements, searches and long lists.

The tests share a cluster with an imported November 2025. Each test creates its own accounts.
"""

import csv
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from postingengine import Account, AccountFlag, Client, Condition, Flag, Kind, Transfer, id_of_name, leg_id
from postingengine.common.payments import Adjust, Commit, Part, Pay, Payment, Refund, Release
from tests.support.browser import NEEDS_CHROMIUM, Window, launch_chromium, start_console
from tests.support.ports import LOOPBACK, free_address
from tests.support.processes.cluster import Cluster, run

pytestmark = [pytest.mark.long, NEEDS_CHROMIUM]

FILES = {
    "chart.toml": """
        100 = { name = "Cash", type = "asset" }
        200 = { name = "Customers", type = "liability" }
        400 = { name = "Fees", type = "income" }
        410 = { name = "Card fees", parent = 400 }
    """,
    "accounts.csv": "id,code\ntill,100\nCafé Müller,200\nfees,400\ncard-fees,410\n",
    "journal.csv": """entry,booked_at,account,debit,credit,description
J1,2025-09-30T23:59:59Z,till,900.00,,
J1,2025-09-30T23:59:59Z,Café Müller,,900.00,
J2,2025-11-01T00:00:00Z,till,1000.00,,=1+1
J2,2025-11-01T00:00:00Z,Café Müller,,1000.00,=1+1
J3,2025-11-14T12:00:00Z,till,3.00,,
J3,2025-11-14T12:00:00Z,fees,,3.00,
J4,2025-11-30T23:59:59Z,till,4.00,,
J4,2025-11-30T23:59:59Z,card-fees,,4.00,
J5,2025-12-01T00:00:00Z,till,50.00,,
J5,2025-12-01T00:00:00Z,fees,,50.00,
""",
}
TILL = id_of_name("till")
MANY = 130


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("support")
    for name, text in FILES.items():
        (folder / name).write_text(text)
    files = (
        f"--{option}={folder / name}" for option, name in zip(("chart", "accounts", "entries"), FILES, strict=True)
    )
    shape = ("--ledger=EUR:2", "--groups=2", "--replicas=1")
    imported = run("import", "history", "--to", str(folder / "cluster"), *files, *shape)
    assert imported.returncode == 0, imported.stderr
    path = folder / "cluster/cluster.yml"
    path.write_text(re.sub(re.escape(LOOPBACK) + r":\d+", lambda _: free_address(), path.read_text()))
    with closing(Cluster.of(path.parent)) as made:
        made.start(*made.nodes, "router")
        made.describe()
        yield made


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.router, timeout_s=60) as connected:
        yield connected


@pytest.fixture(scope="module")
def browser(cluster: Cluster) -> Iterator[tuple[Any, str]]:
    with launch_chromium() as chromium:
        yield chromium, start_console(cluster)


@pytest.fixture
def window(browser: tuple[Any, str]) -> Iterator[Window]:
    with Window(*browser) as opened:
        yield opened


def create(client: Client, *names: str, **fields: Any) -> list[Any]:
    ids = [id_of_name(name) for name in names]
    assert all(result.posted for result in client.create_accounts([Account(id, 1, **fields) for id in ids]).results())
    return ids


def pay(client: Client, action: Any, amount: str | None = None, **fields: Any) -> Any:
    ledger = "EUR" if isinstance(action, Pay) else None
    client.post_payment(payment := Payment(action, amount and Decimal(amount), ledger, **fields))
    return payment.id


def find(window: Window, text: str) -> str:
    window.page.goto("/subscriptions")
    window.page.get_by_role("searchbox").fill(text)
    with window.page.expect_navigation():
        window.page.keyboard.press("Enter")
    return window.page.url + " " + window.read()


def download(window: Window, link: str) -> Path:
    with window.page.expect_download() as started:
        window.page.get_by_role("link", name=link).click()
    return Path(started.value.path())


@pytest.mark.parametrize(("gift", "is_reserved"), [(2000, False), (0, False), (2000, True)])
def test_page_of_any_leg_shows_all_refunds_of_the_payment(
    client: Client, window: Window, gift: int, is_reserved: bool
) -> None:
    card, wallet, shop, bank = create(
        client, *(f"{name} {gift} {is_reserved}" for name in ("card", "wallet", "shop", "bank"))
    )
    if gift:
        client.post(bank, card, gift, ledger=1)
    payment = pay(client, Pay([card, wallet], [shop], reserve=is_reserved), "100")
    if is_reserved:
        pay(client, Commit(payment), "100")
    refunds = [pay(client, Refund(payment), amount) for amount in ("10", "30")]
    for leg in client.payment(payment).legs:
        shown = window.visit(f"/transfer/{leg.id}", "#payment")
        assert shown.startswith("Partly refunded") and "refunded 40.00 EUR left to refund 60.00 EUR" in shown
        changes = window.read("#changes")
        assert f"{refunds[0]} refund 10.00 EUR" in changes and f"{refunds[1]} refund 30.00 EUR" in changes
        assert "refunded 8.00" not in window.read()
    window.photograph(f"refunded-{gift}-{is_reserved}")
    assert "amount 30.00 EUR" in window.visit(f"/transfer/{refunds[1]}", "#payment")


@pytest.mark.parametrize("ending", ["open", "released", "expired"])
def test_headline_of_a_partly_committed_reservation_says_that_money_moved(
    client: Client, window: Window, ending: str
) -> None:
    guest, hotel = create(client, f"guest {ending}", f"hotel {ending}")
    reservation = pay(client, Pay([guest], [hotel], reserve=True), "30")
    pay(client, Commit(reservation, keep_rest=True), "10")
    if ending == "released":
        pay(client, Release(reservation))
    if ending == "expired":
        pay(client, Adjust(reservation, expires_after_s=1), "30")
    rest = "is still set aside" if ending == "open" else "was released or has expired"
    headline = window.reload_until(f"/transfer/{reservation}", rest, ".outcome")
    assert headline == f"Partly committed 10.00 EUR has moved. 20.00 EUR {rest}."
    window.photograph(f"reservation-{ending}")
    assert "partly committed" in window.visit(f"/transfers?account={guest}")


def test_headline_of_a_refused_payment_is_its_reason(client: Client, window: Window) -> None:
    payer, bob, *payees = create(client, "payer 3", "Bob", *(f"payee {number}" for number in range(121)))
    conditional = pay(client, Pay([payer], [bob]), "5", conditions=[Condition(bob, at_least=Decimal(500))])
    reason = "Refused: Bob's balance had to be at least 500.00 EUR"
    assert window.visit(f"/transfer/{conditional}", ".outcome").startswith(reason)
    window.photograph("condition")
    declined = window.visit(f"/account/{bob}/history", "#declined")
    assert str(conditional) in declined and "65528" not in declined
    window.photograph("declined")
    assert "balance >= 500.00 EUR" in window.visit(f"/transfer/{leg_id(conditional, 'condition:0')}")
    assert window.read(".outcome").startswith(reason) and "65528" not in window.read()

    client.update_account(client.account(payees[-1]).changed(credit_block="Case 7"))
    split = pay(client, Pay([payer], [Part(payee, share=1) for payee in payees]), "121")
    shown = window.visit(f"/transfer/{split}", "#payment")
    assert re.match("Refused: [a-z ]*blocked", shown) and re.search("leg 121 of 121.*payee 120", shown), shown
    window.photograph("refused-chain")
    assert len(window.walk_list("legs")) == 121


def test_payment_whose_condition_was_met_has_its_real_reason_on_its_page_and_in_lists(
    client: Client, window: Window
) -> None:
    payer, bank = create(client, "payer 8", "bank 8")
    client.post(bank, payer, 50_000, ledger=1)
    payment = pay(client, Pay([payer], [id_of_name("typo")]), "5", conditions=[Condition(payer, at_least=Decimal(100))])
    assert window.visit(f"/transfer/{payment}", ".outcome").startswith("Refused: credit account unknown")
    for path, selector in ((f"/account/{payer}/history", "#declined"), (f"/transfers?account={payer}", "#after")):
        listed = window.visit(path, selector)
        assert listed.count("refused") == 1 and f"{payment} refused credit account unknown payer 8" in listed


@pytest.mark.parametrize("source_count", [1, 2])
def test_refused_payment_with_a_fee_is_one_decline_of_its_whole_amount(
    client: Client, window: Window, source_count: int
) -> None:
    names = (f"wallet 9 {source_count} {number}" for number in range(source_count))
    sources = create(client, *names, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    shop, fees, bank = create(client, *(f"{name} 9 {source_count}" for name in ("shop", "fees", "bank")))
    client.post(bank, sources[0], 1000, ledger=1)
    payment = pay(client, Pay(sources, [Part(fees, percent=2), shop]), "100")
    for leg in client.payment(payment).legs:
        shown = window.visit(f"/transfer/{leg.id}", "#payment")
        assert shown.startswith("Refused: insufficient funds") and "amount 100.00 EUR" in shown
    for account in (*sources, shop):
        declined = window.visit(f"/account/{account}/history", "#declined")
        assert window.read("#declined .count") == "1" and f"{payment} refused insufficient funds" in declined
        assert re.findall(r"\S+ EUR", declined) == ["100.00 EUR"]
    window.photograph("declined-payment")


def test_every_page_of_a_payment_shows_its_annotations_and_who_changed_them(client: Client, window: Window) -> None:
    (card,) = create(client, "card 10", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    wallet, shop = create(client, "wallet 10", "shop 10")
    client.annotate(payment := pay(client, Pay([card, wallet], [shop]), "60"), {"dispute": "open 10"})
    window.visit(f"/account/{wallet}")
    with window.page.expect_navigation():
        window.page.locator("#statement td a.id").click()
    assert str(payment) not in window.page.url and "dispute=open 10" in window.read("#payment")
    assert f"Set dispute=open 10 on {payment} 127.0.0.1" in window.read("#annotations")
    window.photograph("annotated-leg")
    assert re.findall(r"\S+ EUR", find(window, "dispute=open 10")) == ["60.00 EUR"]

    reservation = pay(client, Pay([wallet], [shop], reserve=True), "30")
    requests = [reservation, pay(client, Commit(reservation), "30"), pay(client, Refund(reservation), "5")]
    for number, id in enumerate(requests):
        client.annotate(id, {f"note{number}": "x"})
    for id in requests:
        assert sorted(re.findall(r"note\d", window.visit(f"/transfer/{id}", "#payment"))) == ["note0", "note1", "note2"]
        assert re.findall(r"note\d", window.read("#annotations")) == ["note2", "note1", "note0"]


def test_headline_of_a_chain_with_several_kinds_says_what_each_part_did(client: Client, window: Window) -> None:
    guest, hotel = create(client, "guest 11", "hotel 11")
    deposit = client.reserve(guest, hotel, 10_000, ledger=1)
    release = Transfer(guest, hotel, 0, 1, kind=Kind.RELEASE, followed=deposit.id, flags=Flag.LINKED)
    fee, reservation = (
        Transfer(guest, hotel, 200, 1, flags=Flag.LINKED),
        Transfer(guest, hotel, 10_000, 1, kind=Kind.RESERVE),
    )
    results = list(client.post_batch([release, Transfer(guest, hotel, 2500, 1), fee, reservation]).results())
    assert [window.visit(f"/transfer/{result.id}", ".outcome") for result in results[::2]] == [
        "Released and posted 100.00 EUR of an earlier reservation was released. 25.00 EUR has moved.",
        "Posted and reserved 2.00 EUR has moved. 100.00 EUR was reserved. 100.00 EUR is still set aside.",
    ]


def test_wrong_period_keeps_the_account_and_its_form_and_a_file_is_named_after_its_period(window: Window) -> None:
    shown = window.visit(f"/account/{TILL}?period=2025-13")
    assert shown.startswith("till") and "2025-13" in window.read("#period [role=alert]") and "No lines" not in shown
    field = window.page.get_by_label("Month, quarter or year")
    assert field.input_value() == "2025-13"
    field.fill("2025-11")
    with window.page.expect_navigation():
        window.page.get_by_role("button", name="Show").click()
    with window.page.expect_download() as started:
        window.page.get_by_role("link", name="CSV of this period").click()
    assert started.value.suggested_filename == f"statement-{TILL}-from-2025-11-01-to-2025-11-30-business-days.csv"


def test_history_of_a_refused_single_transfer_mentions_no_chain(client: Client, window: Window) -> None:
    ids = create(client, *(f"single {number}" for number in range(12)), credit_block="Case 8")
    groups = {account.balance.read_at.group: account.id for account in client.accounts(ids)}
    for payer, payee in ((groups[0], groups[1]), (groups[1], groups[0])):
        refused = client.post(payer, payee, 5, ledger=1)
        window.reload_until(f"/transfer/{refused.id}", "Group 0", "#history")
        window.reload_until(f"/transfer/{refused.id}", "Group 1", "#history")
        assert "blocked" in window.read(".outcome") and not re.search("chain|leg", window.read())
        assert "transfer of 0.05 EUR" in window.read("#history")
        assert not re.search("refused of|refused refused|EUR refused", window.read("#history"))


def test_statement_of_a_finished_month_has_the_same_balances_on_the_page_and_in_the_file(window: Window) -> None:
    window.visit(f"/account/{TILL}")
    window.page.get_by_label("Month, quarter or year").fill("2025-11")
    with window.page.expect_navigation():
        window.page.get_by_role("button", name="Show").click()
    assert "opening balance, debit 900.00 EUR closing balance, debit 1,907.00 EUR" in window.read("#period")
    window.photograph("statement")
    data = download(window, "CSV of this period").read_bytes()
    assert data.startswith(b"\xef\xbb\xbf")
    rows = list(csv.DictReader(data.decode("utf-8-sig").splitlines()))
    assert [(row["debit"], row["debit balance"], row["other account name"]) for row in rows] == [
        ("", "900.00", ""),
        ("1000.00", "1900.00", "Café Müller"),
        ("3.00", "1903.00", "fees"),
        ("4.00", "1907.00", "card-fees"),
        ("", "1907.00", ""),
    ]
    assert "900.00 EUR closing balance, debit 900.00 EUR" in window.visit(f"/account/{TILL}?period=2025-10")
    assert "No lines in this period" in window.read("#statement")
    rows = list(csv.DictReader(download(window, "CSV of this period").read_text("utf-8-sig").splitlines()))
    assert [(row["description"], row["debit balance"]) for row in rows] == [
        ("opening balance", "900.00"),
        ("closing balance", "900.00"),
    ]
    assert "100 Cash 1 900.00 Dr 1,007.00 0.00 1,907.00 1,907.00 Dr" in window.visit("/trial-balance?period=2025-11")


@pytest.mark.skipif(not shutil.which("soffice"), reason="needs libreoffice-calc")
def test_libreoffice_shows_the_texts_of_a_statement_without_evaluating_them(window: Window, tmp_path: Path) -> None:
    window.visit(f"/account/{TILL}?period=2025-11")
    shutil.copy(download(window, "CSV of this period"), tmp_path / "statement.csv")
    command = ["soffice", f"-env:UserInstallation={(tmp_path / 'profile').as_uri()}", "--headless"]
    command += ["--infilter=CSV:44,34,0", "--convert-to"]  # The last 0 leaves the encoding to the byte-order mark.
    subprocess.run([*command, "fods", "statement.csv"], cwd=tmp_path, check=True, capture_output=True, timeout=200)
    sheet = (tmp_path / "statement.fods").read_text()
    cells = re.findall("<text:p>(.*?)</text:p>", sheet)
    assert "Café Müller" in cells and "booked (UTC)" in cells
    assert "=1+1" in [cell.removeprefix("&apos;") for cell in cells] and "table:formula" not in sheet


def test_lines_of_zero_do_not_fill_a_page_of_a_statement(client: Client, window: Window) -> None:
    empty, shop = create(client, "empty source", "shop 4")
    paid = client.post(shop, empty, 5, ledger=1), client.post(empty, shop, 5, ledger=1)
    zeros = [Transfer(empty, shop, 1, 1, flags=Flag.BALANCING_DEBIT) for _ in range(1200)]
    assert all(result.posted for result in client.post_batch(zeros).results())
    window.visit(f"/account/{shop}")
    assert window.page.locator("#statement td a.id").all_inner_texts() == [str(result.id) for result in reversed(paid)]


def test_search_finds_stored_texts_as_they_are_typed(client: Client, window: Window) -> None:
    long_name = "Sellers:" + "W" * 68
    payer, seller = create(client, "payer 5", long_name)
    by_text = {
        "order-17": {"id": id_of_name("order-17")},
        "shop=Marks & Spencer": {"metadata": {"shop": "Marks & Spencer"}},
        "order = 17": {"metadata": {"order": "17"}},
        "a=1 & b=2": {"metadata": {"a": "1 & b=2"}},
        "c = 1 & d=Tom & Jerry": {"metadata": {"c": "1", "d": "Tom & Jerry"}},
        "text:abc": {"reference": "text:abc"},
        "name:abc": {"reference": "name:abc"},
        " padded ": {"reference": " padded "},
    }
    ids = {text: client.post(payer, seller, 100_000, ledger=1, **fields).id for text, fields in by_text.items()}
    for text, id in ids.items():
        assert str(id) in find(window, text), text
    window.photograph("search")
    assert f"/account/{seller}" in find(window, long_name)
    window.photograph("long-name")
    window.visit(f"/transfer/{ids['text:abc']}")
    window.photograph("long-name-transfer")
    window.page.get_by_role("link", name="text:abc").click()
    assert str(ids["text:abc"]) in window.read()

    client.annotate(ids["order-17"], {"shop": "Marks & Spencer"})
    assert str(ids["order-17"]) in window.visit("/transfers?" + urlencode({"annotation": "shop = Marks & Spencer"}))
    for bound in ("8,000.00", "8,000.00 EUR"):
        listed = window.visit("/account-list?" + urlencode({"status": "any", "lowest": bound, "highest": bound}))
        assert long_name in listed and "payer 5" not in listed
    window.photograph("account-list")
    assert "Debits equal credits" in window.visit("/trial-balance?period=2025-q4")


def test_every_list_counts_its_rows_and_leads_to_the_last_row(client: Client, window: Window) -> None:
    customers = create(
        client, *(f"cust{number:03}" for number in range(MANY)), metadata={"tier": "six"}, reference="r6"
    )
    shop, bank, blocked = *create(client, "shop 6", "bank 6"), *create(client, "blocked 6", credit_block="Case 6")
    outgoing = client.reserve(shop, bank, 7, ledger=1)
    payment = pay(client, Pay([bank], [shop]), "500", reference="r6", metadata={"tier": "six"})
    for number, customer in enumerate(customers):
        client.reserve(customer, shop, 1, ledger=1)
        client.post(customer, blocked, 1, ledger=1, reference="r6", metadata={"tier": "six"})
        client.update_account(client.account(blocked).changed(description=f"note {number}"))
        client.annotate(payment, {"step": str(number)})
        pay(client, Refund(payment), "1")
    assert str(outgoing.id) in window.visit(f"/account/{shop}", "#outgoing")
    window.photograph("many-reservations")
    for path, name, count in (
        (f"/account/{shop}", "incoming", MANY),
        (f"/account/{shop}", "statement", MANY + 1),
        (f"/account/{blocked}/history", "changes", MANY + 1),
        (f"/account/{blocked}/history", "declined", MANY),
        (f"/transfer/{payment}", "changes", MANY),
        (f"/transfer/{payment}", "annotations", MANY),
        (f"/transfers?account={blocked}", "after", MANY),
        ("/find?q=cust*", "accounts0", MANY),
        ("/find?q=cust", "words", MANY),
        ("/find?q=r6", "accounts1", MANY),
        ("/find?q=r6", "transfers0", 2 * MANY + 1),
        ("/find?pair=tier%3Dsix", "accounts0", MANY),
        ("/find?pair=tier%3Dsix", "transfers1", MANY + 1),
        ("/account-list?status=any&lowest=0&highest=0", "after", None),
        ("/accounts?prefix=cust&by=account", "lines1", MANY),
        ("/open", "reservations", None),
    ):
        window.visit(path)
        rows = window.walk_list(name)
        assert len(rows) == (count or max(len(rows), MANY)), (path, name)
        assert len(set(rows)) == len(rows) or name in ("statement", "annotations", "changes"), (path, name)
    assert "refunded 130.00 EUR" in window.visit(f"/transfer/{payment}", "#payment")
    assert len(window.walk_list("history", "li")) > MANY


def test_a_long_callers_name_leaves_all_values_on_the_screen(client: Client, window: Window) -> None:
    payer, payee = create(client, "payer 7", "payee 7")
    payment = client.post(payer, payee, 5, ledger=1, flags=Flag.FORCE)
    client.annotate(payment.id, {"case": "7"})
    # A cluster without TLS names callers by address, so the name of a certificate is put in its place.
    rename = r"(main, name) => (main.innerHTML = main.innerHTML.replaceAll(/127\.0\.0\.1:\d+/g, name))"
    for path in (f"/account/{payer}/history", f"/transfers?flag=force&account={payer}", f"/transfer/{payment.id}"):
        window.visit(path)
        window.page.locator("main").evaluate(rename, f"spiffe://{'0' * 32}/client/{'w' * 60}")
        assert "spiffe:" in window.read()
        window.photograph("long-caller")


def test_financial_statements_name_their_dates_a_parents_own_amount_and_an_empty_period(window: Window) -> None:
    shown = window.visit("/financial-statements?period=2025-11")
    assert "Balance sheet in EUR at the end of 2025-11-30" in shown
    assert "Income statement in EUR from 2025-11-01 to the end of 2025-11-30" in shown
    assert "400 Fees 7.00 Directly on this code 3.00 410 Card fees 4.00" in shown and "empty" not in shown
    for page in ("trial-balance", "financial-statements"):
        shown = window.visit(f"/{page}?period=2200-01")
        assert "The period is empty, because it has not begun" in shown and "from 2200" not in shown
    assert "Income statement in EUR for an empty period" in shown


def test_financial_statements_list_accounts_without_a_code_as_unclassified(client: Client, window: Window) -> None:
    client.post(*create(client, "payer 12", "payee 12"), 500, ledger=1)
    shown = window.visit("/financial-statements")
    assert "Some account codes have no type" in shown
    assert re.search(r"credit balance (\S+) Accounts with a debit balance -\1 Total unclassified 0.00", shown), shown


def test_link_of_a_parent_code_leads_to_the_amount_of_its_line(window: Window) -> None:
    window.visit("/financial-statements?period=2025-11")
    window.photograph("financials")
    row = window.page.locator(".financial tr", has_text="400 Fees")
    assert row.locator("td").inner_text() == "7.00"
    row.get_by_role("link").click()
    assert window.read("tfoot").endswith("7.00 Cr") and "card-fees" in window.read()
    window.photograph("child-codes")
