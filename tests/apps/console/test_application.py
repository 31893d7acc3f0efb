"""Tests the content of the console's pages for a healthy cluster and a partly unavailable cluster."""

import asyncio
import contextlib
import csv
import json
import re
import threading
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import urlencode

import grpc
import msgspec
import pytest
from google.protobuf.message import Message

from apps.console import application, live, paging, reading, reports
from apps.console.application import make_links_relative
from apps.console.reading import PageReader
from apps.console.visitors import Visitor
from engine.config import HOT_WINDOW_S_MAX, HotAccountsConfig
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped, ExitCode
from operations.cluster_watch.history import MetricsHistory
from operations.cluster_watch.snapshot import ClusterSnapshot
from operations.common.values import id_text, parse_id
from postingengine import AsyncClient
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListLedgersRequest
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.apps.console_server import console
from tests.support.clusters.running_cluster import CALL_S, Running, routing, running, two_groups
from tests.support.clusters.running_node import running_node, write_cluster

PAGES = ("/", "/load", "/open", "/books", "/subscriptions")
REFERENCE = b"r" * 16


async def posted(cluster: Running) -> dict[str, str]:
    """A payment, a hold and a payment back between two groups; their ids and those of both accounts, as text."""
    (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
    await cluster.node.make_accounts(here, there)
    payment = cluster.pay(here, there, 1234, reference=REFERENCE, code=7)
    hold = cluster.pay(here, there, 500, kind=TransferKind.TRANSFER_KIND_RESERVE, reference=REFERENCE)
    assert await cluster.post(payment) == [1]
    assert await cluster.post(hold) == [1]
    back = cluster.pay(there, here, 34, reference=REFERENCE)
    assert await cluster.post(back) == [1]
    worded = cluster.pay(there, here, 1, reference_text="invoice 7", description="Rent & heating")
    assert await cluster.post(worded) == [1]
    named = {"here": here, "there": there, "payment": payment.id, "hold": hold.id, "back": back.id, "worded": worded.id}
    return {name: id_text(id) for name, id in named.items()}


@pytest.mark.long
async def test_each_console_page_shows_its_expected_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The load page shows the last complete window, so the first window must outlast the test.
    config = msgspec.structs.replace(two_groups(tmp_path), hot_accounts=HotAccountsConfig(window_s=HOT_WINDOW_S_MAX))
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        ids = await posted(cluster)
        scale = (await cluster.node.posting.ListLedgers(ListLedgersRequest())).ledgers[0].scale
        assert scale == 2

        health = (await browser.get("/")).text
        assert "All 3 processes answer" in health
        assert health.count('<span class="state good">leader</span>') == 2

        opened = (await browser.get("/open")).text
        assert opened.count(f'/transfer/{ids["hold"]}"') == 1, "a hold between groups stands once"
        assert id_text(REFERENCE) in opened
        assert "5.00 EUR" in opened
        assert "The books are balanced" in (await browser.get("/books")).text
        assert ids["here"] in (await browser.get("/load")).text

        life = (await browser.get(f"/transfer/{ids['payment']}")).text
        assert "12.34 EUR" in life
        steps = ("reserved its part of the transfer", "decided the transfer", "booked the transfer")
        assert [step in life for step in steps] == [True] * 3
        hold = (await browser.get(f"/transfer/{ids['hold']}")).text
        assert ("Held <small>The money is set aside" in hold, "Rent &amp; heating" in hold) == (True, False)

        poor = cluster.accounts(0, 2)[1]
        await cluster.node.make_accounts(poor, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
        refused = cluster.pay(poor, parse_id(ids["here"]), 5)
        assert await cluster.post(refused) == [Outcome.INSUFFICIENT_FUNDS]
        why = (await browser.get(f"/transfer/{id_text(refused.id)}")).text
        assert "<dt>payer's balance then</dt><dd>0.00 EUR</dd>" in why and "<dt>payer's balance then</dt>" not in life

        account = (await browser.get(f"/account/{ids['there']}")).text
        assert account.count("12.34 EUR") >= 2, "the line, and what it left"
        assert f'/transfer/{ids["payment"]}"' in account
        assert '<dt>reserved, incoming</dt><dd class="amount">5.00 EUR' in account, "it is no part of what is available"
        assert '<dt>reserved, outgoing</dt><dd class="amount">0.00 EUR' in account
        saved = await browser.get(f"/account/{ids['there']}/statement.csv")
        assert saved.headers["content-type"] == "text/csv; charset=utf-8"
        assert "attachment" in saved.headers["content-disposition"]
        assert [line.split(",")[1:5] for line in saved.text.splitlines()[1:]] == [
            ["", "12.34", "12.34", "EUR"],
            ["0.34", "", "12.00", "EUR"],
            ["0.01", "", "11.99", "EUR"],
        ]
        assert re.search("""data-told='[^']*"12.34 EUR", "12.00 EUR", "11.99 EUR"]'""", account), (
            "exact beside the curve"
        )
        assert [f"As of {datetime.now(UTC).year}-" in page for page in (account, life, health)] == [True, True, False]
        assert '<h2>Incoming reservations <small class="count">1</small>' in account
        another = cluster.pay(*map(parse_id, (ids["here"], ids["there"])), kind=TransferKind.TRANSFER_KIND_RESERVE)
        assert await cluster.post(another) == [1]
        monkeypatch.setattr(paging, "PAGE_SIZE", 1)
        assert "1 to 1, more may follow" in (await browser.get(f"/account/{ids['here']}")).text
        lost = await browser.get("/nothing")
        assert (lost.status, "There is no page /nothing." in lost.text, "<nav" in lost.text) == (404, True, True)


@pytest.mark.long
async def test_unavailable_statement_is_not_shown_as_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        ids = await posted(cluster)
        send = PageReader._send

        def fail_statements(reader: PageReader, visitor: Visitor, request: Message) -> Message:
            if isinstance(request, ListEntriesRequest):
                raise EngineStopped(ExitCode.INCOMPLETE, "the read models lag")
            return send(reader, visitor, request)

        monkeypatch.setattr(PageReader, "_send", fail_statements)
        page = (await browser.get(f"/account/{ids['here']}?start=2020-01-01")).text
        assert ("Not known." in page, "No lines" in page, page.count(">not known<")) == (True, False, 2)
        assert "the statement" in page and "The read models lag" in page
        assert (await browser.get(f"/account/{ids['here']}/statement.csv")).status == 503


@pytest.mark.long
async def test_search_box_finds_transfer_ids_references_and_accounts(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        ids = await posted(cluster)
        for name, page in (("payment", "transfer"), ("here", "account")):
            found = await browser.get(f"/find?q={ids[name]}")
            assert (found.status, found.headers["location"]) == (303, f"{page}/{ids[name]}")
        referring = (await browser.get(f"/find?q={id_text(REFERENCE)}")).text
        assert (ids["payment"] in referring, ids["hold"] in referring) == (True, True)
        assert "may still arrive" in (await browser.get("/find?q=99")).text
        worded = (await browser.get("/find?q=invoice+7")).text
        assert (ids["worded"] in worded, "Rent &amp; heating" in worded) == (True, True)
        assert (await browser.get(f"/find?q={'x' * 257}")).status == 400
        assert (await browser.get("/transfer/99")).status == 404
        assert (await browser.get("/account/99")).status == 404


@pytest.mark.long
async def test_metadata_is_shown_as_text_and_is_searchable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        (payer,), (shop,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(payer)
        await cluster.node.make_accounts(shop, metadata={"order": "17"})
        note = '"><script>a & b=c ' + "x" * 70
        payments = [cluster.pay(payer, shop, 5, metadata={"order": "17", "<b>": value}) for value in (note, "")]
        assert await cluster.post(*payments) == [1, 1]
        first, second = (id_text(payment.id) for payment in payments)

        async def find(query: str) -> list[bool]:
            page = (await browser.get(f"/find?{query}")).text
            return [f"/transfer/{first}" in page, f"/transfer/{second}" in page, "Accounts with this metadata" in page]

        for path in (f"/transfer/{first}", f"/account/{id_text(payer)}", "/find?q=order%3D17"):
            page = (await browser.get(path)).text
            assert "<bdi>&lt;b&gt;</bdi>=<bdi>&#34;&gt;&lt;script&gt;a &amp; b=c" in page
            assert "<script>a" not in page
        link = re.findall(r'find\?(pair=[^"]*script[^"]*)"', page)[0]
        assert await find(link) == [True, False, False]
        assert await find("q=order%3D17") == [True, True, True]
        assert await find(urlencode({"q": "order=17 & <b>="})) == [False, True, False]
        assert await find("q=order%3D18") == [False, False, False]
        assert (await browser.get("/find?pair=order")).status == 400
        header, row, _ = csv.reader((await browser.get(f"/account/{id_text(shop)}/statement.csv")).text.splitlines())
        assert (header[-2], json.loads(row[-2])) == ("metadata", payments[0].metadata)
        monkeypatch.setattr(paging, "PAGE_SIZE", 1)
        assert "more may follow" in (await browser.get("/find?q=order%3D17")).text
        monkeypatch.setattr(paging, "PAGE_SIZE", 100)
        assert "value date" not in (await browser.get(f"/account/{id_text(shop)}")).text
        async with AsyncClient(cluster.node.address) as client:
            await client.post(payer, shop, 1, ledger=1, reference="old", effective_at=760_406_400 * 10**9)
        for path in (f"/account/{id_text(shop)}", f"/account/{id_text(shop)}/statement.csv", "/find?q=old"):
            assert "1994-02-05" in (await browser.get(path)).text


@pytest.mark.long
async def test_counterparty_is_labeled_with_its_account_description(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        (payer,), (shop,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(payer)
        await cluster.node.make_accounts(shop, description="Shop & sons", reference_text="S-7")
        paid = cluster.pay(payer, shop, 5)
        assert await cluster.post(paid) == [1]
        assert "Shop &amp; sons · S-7" in (await browser.get(f"/transfer/{id_text(paid.id)}")).text
        assert ">Shop &amp; sons</a>" in (await browser.get(f"/account/{id_text(payer)}")).text


@pytest.mark.long
async def test_account_page_shows_the_remaining_velocity_limits(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        card, shop = cluster.accounts(0, 2)
        limits = {"day_max": {"low": 100}, "month_max": {"low": 900}}
        await cluster.node.make_accounts(card, shop, debit_limits=limits, credit_limits={"day_max": {"low": 50}})
        assert await cluster.post(cluster.pay(card, shop, 5)) == [1]
        said = " ".join(re.sub("<[^>]*>", " ", (await browser.get(f"/account/{id_text(card)}")).text).split())
        for words in ("left today 0.95", "left this month 8.95", "room today 0.50", "month-max 9.00", "until 20"):
            assert words in said
        assert "room this month" not in said


@pytest.mark.long
async def test_pages_name_an_unavailable_group_and_show_the_remaining_data(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with AsyncExitStack() as other:
        await other.enter_async_context(running_node(config, group=1))
        async with running_node(config), routing(config) as cluster, console(tmp_path, has_outage=True) as browser:
            ids = await posted(cluster)
            await browser.get("/open")
            await other.aclose()
            await browser.until("/", "Group 1 does not answer")
            for path in (
                *PAGES,
                f"/transfer/{ids['payment']}",
                f"/account/{ids['here']}",
                f"/find?q={id_text(REFERENCE)}",
            ):
                page = await browser.get(path)
                assert (page.status, "Group 1 does not answer" in page.text) == (200, True), path
            assert ids["back"] in page.text and ids["payment"] in page.text, "group 0 has a part of both"
            filtered = await browser.get(f"/account/{ids['here']}?start=2020-01-01")
            assert (filtered.status, ids["payment"] in filtered.text) == (200, True), filtered.text
            assert ids["hold"] in (await browser.get("/open")).text
            health = (await browser.get("/")).text
            assert "no data" in health
            assert '<span class="state good">leader</span>' in health
            books = (await browser.get("/books")).text
            assert ("not known whether the books are balanced" in books, "between groups match" in books) == (
                True,
                False,
            )
            assert 'in flight">not known' in books
            here, there = parse_id(ids["here"]), parse_id(ids["there"])
            with contextlib.suppress(grpc.aio.AioRpcError):
                await cluster.node.post(cluster.pay(here, there), timeout=2)
            stuck = (await browser.get(f"/find?q={ids['here']}")).text
            assert f'/account/{ids["here"]}"' in stuck, "its group answers, though money is on its way"


@pytest.mark.long
async def test_console_does_not_report_healthy_while_polling_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config), console(tmp_path) as browser:
        await browser.until("/", "All 3 processes answer")
        monkeypatch.setattr(MetricsHistory, "add", None)
        await browser.until("/", "Cannot refresh")
        assert "processes answer" not in (await browser.get("/")).text


@pytest.mark.long
async def test_page_deadline_ends_a_hanging_report_after_a_group_fails_but_not_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert reading.READS_TIMEOUT_S < application.PAGE_TIMEOUT_S + application.OUTAGE_CHECK_INTERVAL_S < 5
    config, is_reading, cancellations = two_groups(tmp_path), asyncio.Event(), list[bool]()
    write_cluster(config, tmp_path)

    async def hang(*_: object) -> None:
        is_reading.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancellations.append(True)

    monkeypatch.setattr(reports, "read_totals", hang)
    async with AsyncExitStack() as other:
        await other.enter_async_context(running_node(config, group=1))
        async with running_node(config), routing(config), console(tmp_path) as browser:
            await browser.until("/", "All 3 processes answer")
            with patch.object(application, "PAGE_TIMEOUT_S", 0):
                report = asyncio.create_task(browser.get("/financial-statements?period=2025-11"))
                await is_reading.wait()
                await browser.get("/now")
                assert not report.done(), "a healthy cluster may take longer"
                await other.aclose()
                page = await report
            assert (page.status, "Group 1 is unavailable" in page.text, cancellations) == (503, True, [True])


async def test_live_updates_pause_while_polling_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """They say so themselves."""
    monkeypatch.setattr(live, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(live, "POLL_TIMEOUT_S", 0.01)
    looks, goes_on = list[int](), threading.Event()

    def look(**asked: int) -> ClusterSnapshot:
        looks.append(1)
        if len(looks) == 2:
            assert goes_on.wait(CALL_S)
        return ClusterSnapshot(time.time(), DescribeClusterResponse(), (), ())

    watched = live.LiveFeed(SimpleNamespace(poll=look), only_health=True)  # type: ignore[arg-type]
    looking, moments = asyncio.create_task(watched.run()), watched.stream_results()
    while watched.latest is None:
        await asyncio.sleep(0.001)
    assert (await anext(moments)).number == 1
    coming = asyncio.ensure_future(anext(moments))
    assert not (await asyncio.wait((coming,), timeout=0.3))[0]
    goes_on.set()
    assert (await coming).number > 1
    watched.stop()
    await looking
    await moments.aclose()


@pytest.mark.long
async def test_health_page_loads_and_reports_an_unreachable_cluster(tmp_path: Path) -> None:
    write_cluster(two_groups(tmp_path), tmp_path)
    async with console(tmp_path, has_outage=True) as browser:
        health = await browser.get("/")
        assert health.status == 200
        assert health.text.count("Never heard by this console") == 3
        assert (await browser.get("/account/1")).status == 503


def test_links_are_made_relative_to_work_behind_a_proxy() -> None:
    markup = '<a href="/"><script src="/static/console.js"></script><form action="/find">'
    assert (
        make_links_relative("/books", markup)
        == '<a href="./"><script src="./static/console.js"></script><form action="./find">'
    )
    assert make_links_relative("/account/8", markup).count('="../') == 3
