"""Totals from the client and the command line, on two groups with a split account."""

import asyncio
import csv
import io
import json
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple, get_args

import pytest
import pytest_asyncio

from postingengine import (
    Account,
    AsyncClient,
    Basis,
    Client,
    Fault,
    InvalidItem,
    InvalidRequest,
    Unavailable,
    finding,
    sync,
)
from postingengine.common.totals import TotalsReader
from postingengine.total_lines import Grouping
from tests.support.clusters.running_cluster import CALL_S, Running, routing, running, two_groups
from tests.support.clusters.running_node import running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")

JANUARY, FEBRUARY, MARCH = (datetime(2025, month, 1, tzinfo=UTC) for month in (1, 2, 3))


class Books(NamedTuple):
    cluster: Running
    client: AsyncClient
    unused_ids: list[bytes]

    async def create(self, *names: str, **fields: Any) -> list[bytes]:
        """Create accounts in alternating groups."""
        accounts = [Account(self.unused_ids.pop(), **{"ledger": 1, "name": name, **fields}) for name in names]
        await self.client.create_accounts(accounts)
        return [bytes(account.id) for account in accounts if isinstance(account.id, bytes)]

    async def pay(self, debit: bytes, credit: bytes, amount: int, **fields: Any) -> int:
        """Post a transfer and return its booking time."""
        result = await self.client.post(debit, credit, amount, **{"ledger": 1, **fields})
        assert result.posted
        return result.timestamp


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Books]:
    async with (
        running(two_groups(tmp_path_factory.mktemp("totals"))) as cluster,
        AsyncClient(cluster.node.address, timeout_s=CALL_S) as client,
    ):
        pairs = zip(cluster.accounts(0, 40), cluster.accounts(1, 40), strict=True)
        yield Books(cluster, client, [id for pair in pairs for id in pair])


@pytest.mark.long
async def test_account_totals_match_names_exactly_and_do_not_net_debit_against_credit_balances(books: Books) -> None:
    ann, bob, bank = await books.create("Café:Ann", "Café:Bob", "Cafés")
    (kept,) = await books.create("Café:Rounding", kept_by="interest")
    for look_alike in await books.create("café:Ann", "Cafe:Ann", "Old Café:Ann", "Café"):
        await books.pay(bank, look_alike, 1000)
    await books.pay(bank, ann, 120)
    await books.pay(bob, kept, 20)
    assert (await books.client.reserve(bank, ann, 5, ledger=1)).posted
    dollars = await books.create("Café:Ann", "Bank", ledger=2)
    await books.pay(dollars[1], dollars[0], 7, ledger=2)

    totals = await books.client.totals(name="Cafe\u0301:*")
    sums = [(total.accounts, total.debit_balance, total.credit_balance) for total in totals.ledgers.values()]
    assert sums == [(3, 20, 140), (1, 0, 7)]
    assert [account.id for account in (await books.client.totals(name="Café:Ann", ledger=1)).accounts] == [ann]
    for by in get_args(Grouping):
        with pytest.raises(InvalidRequest, match="cannot search for a word"):
            await books.client.totals(name="*Ann", by=by)


@pytest.mark.long
async def test_account_totals_period_includes_both_endpoints_by_booking_time_and_value_date(books: Books) -> None:
    bank, shop = await books.create("Period:Bank", "Period:Shop")
    await books.cluster.split(shop)
    first_ns = await books.pay(bank, shop, 100, effective_at=MARCH)
    second_ns = await books.pay(shop, bank, 30, effective_at=FEBRUARY)
    await books.pay(bank, shop, 4, effective_at=JANUARY)
    await books.create("Period:Later")

    async def read(**period: Any) -> list[tuple[int, int, int]]:
        totals = await books.client.totals(name="Period:*", **period)
        return [(account.opening, account.debits, account.credits) for account in totals.accounts]

    assert await read(at=first_ns - 1) == [(0, 0, 0), (0, 0, 0)]
    assert await read(at=first_ns) == [(0, 100, 0), (0, 0, 100)]
    assert await read(from_time=second_ns, at=second_ns) == [(-100, 0, 30), (100, 30, 0)]
    assert await read(from_time=datetime(2200, 1, 1, tzinfo=UTC)) == [(-74, 0, 0), (0, 0, 0), (74, 0, 0)]
    assert await read(from_time=FEBRUARY, at=FEBRUARY, basis=Basis.VALUE) == [(-4, 0, 30), (0, 0, 0), (4, 30, 0)]
    with pytest.raises(InvalidItem, match="starts after it ends"):
        await read(from_time=MARCH, at=JANUARY)


@pytest.mark.long
@pytest.mark.parametrize("basis", list(Basis))
async def test_paginated_account_totals_stay_balanced_during_concurrent_cross_group_payments(
    books: Books, basis: Basis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(finding, "PAGE_ITEMS", 2)
    accounts = await books.create(*(f"Busy {basis.name}:{number}" for number in range(9)))
    await books.cluster.split(accounts[0])
    acknowledged, is_done = [0], asyncio.Event()

    async def pay(seed: int) -> None:
        choices = random.Random(seed)
        while not is_done.is_set():
            debit, credit = choices.sample(accounts, 2)
            await books.pay(debit, credit, amount := choices.randint(1, 10**6))
            acknowledged[0] += amount

    payers = asyncio.gather(*map(pay, range(2)))
    try:
        volumes = set[int]()
        while len(volumes) < 4 and not payers.done():
            paid_before = acknowledged[0]
            totals = await books.client.totals(name=f"Busy {basis.name}:*", basis=basis)
            (total,) = totals.ledgers.values()
            assert total.debits == total.credits >= paid_before
            assert total.debit_balance == total.credit_balance
            assert await books.client.totals(name=f"Busy {basis.name}:*", basis=basis, at=totals.at) == totals
            volumes.add(total.debits)
    finally:
        is_done.set()
        await payers


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backdated_count", [2, 100])
async def test_backdated_transfers_between_two_reads_never_unbalance_a_total(
    books: Books, backdated_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    prefix = f"Backdated {backdated_count}:"
    bank, shop = await books.create(f"{prefix}Bank", f"{prefix}Shop")
    await books.pay(bank, shop, 10, effective_at=JANUARY)
    read_sums, remaining = TotalsReader._read_sums, iter(range(backdated_count))

    async def read_with_transfers_between(reader: TotalsReader, accounts: Any, time_ns: int, basis: Basis) -> Any:
        sums: dict[bytes, Any] = {}
        for account in accounts:
            sums |= await read_sums(reader, [account], time_ns, basis)
            if account == bank and next(remaining, None) is not None:
                await books.pay(bank, shop, 1, effective_at=JANUARY)
            if account == shop and backdated_count > 2:
                await books.pay(bank, shop, 1, effective_at=JANUARY)
        return sums

    monkeypatch.setattr(TotalsReader, "_read_sums", read_with_transfers_between)
    reading = books.client.totals(name=f"{prefix}*", at=MARCH, basis=Basis.VALUE)
    if backdated_count > 2:
        with pytest.raises(Unavailable, match="backdated transfers keep changing"):
            await reading
    else:
        assert [account.balance for account in (await reading).accounts] == [-12, 12]


async def test_account_totals_request_fails_for_too_many_accounts_or_without_a_router(books: Books) -> None:
    await books.create("Many:1", "Many:2", "Many:3")
    assert len((await books.client.totals(name="Many:*", accounts_max=3)).accounts) == 3
    with pytest.raises(InvalidRequest, match="more than 2 accounts") as error:
        await books.client.totals(name="Many:*", accounts_max=2)
    assert error.value.reason == "TOO_MANY_ACCOUNTS"
    async with AsyncClient(books.cluster.config.groups[0].replicas[0].grpc, timeout_s=CALL_S) as node_client:
        with pytest.raises(InvalidRequest, match="connect to a router"):
            await node_client.totals()


async def test_sync_client_totals_call_is_not_cut_off_by_the_single_request_timeout(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    await books.create("Blocking")

    def read() -> int:
        with Client(books.cluster.node.address, timeout_s=CALL_S) as client, monkeypatch.context() as patch:
            patch.setattr(sync, "STOP_S_MAX", -CALL_S)  # A limit of `timeout_s` for the whole call ends at once.
            return len(client.totals(name="Blocking").accounts)

    assert await asyncio.to_thread(read) == 1


@pytest.mark.long
async def test_account_totals_request_fails_retryably_while_a_group_is_unavailable(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    async with running_node(config, group=0), AsyncExitStack() as second_group:
        await second_group.enter_async_context(running_node(config, group=1))
        async with routing(config) as cluster, AsyncClient(cluster.node.address, timeout_s=CALL_S) as client:
            await client.create_accounts([Account(cluster.accounts(group)[0], 1) for group in (0, 1)])
            assert len((await client.totals()).accounts) == 2
            await second_group.aclose()
            with pytest.raises(Fault) as error:
                await client.totals(timeout_s=0.5)
            assert error.value.retryable


async def test_account_totals_are_reproducible_from_their_timestamp_converted_to_a_datetime(books: Books) -> None:
    bank, shop = await books.create("Repeat:Bank", "Repeat:Shop")
    await books.pay(bank, shop, 5)
    totals = await books.client.totals(name="Repeat:*")
    at = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=totals.at // 1000)
    assert await books.client.totals(name="Repeat:*", at=at) == totals


@pytest.mark.parametrize("by", ["ledger", "code", "level"])
async def test_engine_sums_have_no_account_limit(books: Books, by: Grouping) -> None:
    ann, bob = await books.create(f"{by}:Sellers:Ann", f"{by}:Sellers:Bob", code=210)
    (cash,) = await books.create(f"{by}:Cash", code=100)
    await books.pay(cash, ann, 120)
    second_ns = await books.pay(bob, cash, 20)
    totals = await books.client.totals(name=f"{by}:*", from_time=second_ns, at=second_ns, by=by, accounts_max=1)
    assert (totals.ledgers["EUR"].debit_balance, totals.ledgers["EUR"].debits) == (120, 20)
    assert (len(totals.codes), len(totals.levels)) == {"ledger": (0, 0), "code": (2, 0), "level": (2, 2)}[by]


CASH_CODE, SELLER_CODE = 7100, 7210
CODES: Final = ("--code", str(CASH_CODE), "--code", str(SELLER_CODE))


async def test_totals_command_prints_table_json_and_csv_output(books: Books, tmp_path: Path) -> None:
    (cash,), (seller,) = await books.create("Till", code=CASH_CODE), await books.create("=1+1", code=SELLER_CODE)
    await books.pay(cash, seller, 1250)
    (tmp_path / "chart.toml").write_text(f'{CASH_CODE} = {{ name = "Cash", normal = "debit" }}')
    command = ("totals", *CODES, "--folder", str(tmp_path), "--deadline", str(CALL_S))

    table = await books.cluster.command(*command, "--by", "code")
    assert [line.split()[1:] for line in table.splitlines()[1:4]] == [
        ["7100", "Cash", "1", "12.50", "0.00", "12.50", "debit"],
        ["7210", "1", "0.00", "12.50", "12.50", "credit"],
        ["total", "2", "12.50", "12.50", "0.00", "credit"],
    ]
    (ledger,) = json.loads(await books.cluster.command(*command, "--by", "code", "--ledger", "1", "--json"))["ledgers"]
    assert (ledger["debit_balance"], ledger["credit_balance"]) == (1250, 1250)
    assert [(line["balance"], line["normal_side"]) for line in ledger["lines"]] == [(-1250, "debit"), (1250, "credit")]
    rows = csv.DictReader(io.StringIO(await books.cluster.command(*command, "--by", "account", "--csv")))
    assert [(row["name"], row["balance"]) for row in rows] == [("'=1+1", "12.50"), ("Till", "12.50")]
