"""Tests that lists, statements and past balances are the same in a batch as when each is a slow read."""

import asyncio
from copy import deepcopy
from itertools import product
from unittest import mock

import grpc
import pytest

from engine.service.reading import list_batches, view_batches
from engine.service.reading.statements import StatementReader
from engine.storage.journal.journal import Journal
from engine.storage.views.queries import term_search
from postingengine.common.amounts import signed, uint128
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    GetChainRequest,
    GetChainResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_OPEN
from router.reading import account_lists, chains
from tests.equality.cluster import Layout
from tests.equality.play import id_of
from tests.support.router.paging import TWO, lived, without_location

HISTORY = """
post a b 10 id=t1 ref=r
post b a 7 id=t2 code=3
post a h 4 id=t3 + post a b 1 id=t4
reserve a b 9 id=h1 ref=r
reserve b a 6 id=h2
reserve a h 5 id=h3
reserve a b 2 id=h4
reserve a b 8 id=h5 timeout=1
commit a b 3 id=c1 of=h1 flags=KEEP_REST
release a b id=r1 of=h4
reverse a b 2 id=v1 of=t1
reverse a b 99 id=refused of=t1
post a b 20 id=t5
wait 2
"""
ACCOUNTS = [id_of(name) for name in ("a", "b", "h", "stays")]
RESPONSE_TYPES = {
    ListTransfersRequest: ListTransfersResponse,
    ListEntriesRequest: ListEntriesResponse,
    GetBalanceAtRequest: GetBalanceAtResponse,
}


async def read_all(caller, request):
    """Return the items of all pages, or the fields of a balance."""
    request, items = deepcopy(request), []
    while True:
        response = await caller.ask(request, RESPONSE_TYPES[type(request)])
        if isinstance(response, GetBalanceAtResponse):
            return response.balance, response.has_entry, response.ledger
        if isinstance(response, ListEntriesResponse):
            items += [response.packed, *response.texts] if request.packed else response.entries
        else:
            items += response.transfers
        request.page_token = response.next_page_token
        if not request.page_token:
            return items


def build_requests(entries):
    time_range = {"from_time": entries[1].timestamp, "to_time": entries[-1].timestamp}
    filters = [{}, {"with_refusals": True}, {"open_holds": True}, {"side": 2}, {"amount_min": uint128(6)}, time_range]
    filters.append({"only_refusals": True})
    for account, size in product(ACCOUNTS, (3, 0)):
        for fields, newest_first in product(filters, (False, True)):
            yield ListTransfersRequest(account=account, page_size=size, newest_first=newest_first, **fields)
        for fields, form in product(({}, time_range), ({}, {"newest_first": True}, {"packed": True})):
            yield ListEntriesRequest(account=account, page_size=size, **fields, **form)
    for account, entry in product(ACCOUNTS, entries):
        yield GetBalanceAtRequest(account=account, time=entry.timestamp, after_transfer=entry.transfer_id)


@pytest.mark.long
@pytest.mark.parametrize(
    "layout", [Layout(1), pytest.param(TWO, marks=pytest.mark.long)], ids=["one group", "two groups"]
)
def test_batched_reads_equal_single_reads(layout):
    async def scenario(caller):
        entries = await read_all(caller, ListEntriesRequest(account=id_of("a")))
        assert [signed(entry.running_balance) for entry in entries] == [-10, -3, -7, -8, -11, -9, -29]
        requests = list(build_requests(entries))
        with mock.patch.object(view_batches.ViewBatchReader, "_read_slowly", side_effect=AssertionError):
            batched = await asyncio.gather(*(read_all(caller, request) for request in requests))
        with (
            mock.patch.object(StatementReader, "run_short", return_value=None),
            mock.patch.object(account_lists, "build_home_request", return_value=None),
        ):
            for request, items in zip(requests, batched, strict=True):
                assert without_location(items) == without_location(await read_all(caller, request)), request

    lived(layout, HISTORY, scenario)


@pytest.mark.long
@pytest.mark.parametrize("layout", [Layout(1), TWO], ids=["one group", "two groups"])
def test_batched_searches_equal_single_searches(layout):
    async def scenario(caller):
        found = await read_all(caller, ListTransfersRequest(reference=id_of("r")))
        assert [item.transfer.id for item in found] == [id_of(name) for name in ("t1", "h1", "c1", "v1", "v2")]
        time_range = {"from_time": found[1].timestamp, "to_time": found[-1].timestamp}
        filters = [{}, {"with_refusals": True, "newest_first": True}, {"account": id_of("h")}, time_range]
        requests = [ListTransfersRequest(reference=id_of(name), **fields) for name in "rqx" for fields in filters]
        with mock.patch.object(list_batches, "find_transfer_page", side_effect=AssertionError):
            batched = await asyncio.gather(*(read_all(caller, request) for request in requests))
        with mock.patch.object(list_batches, "_find_by_rare_terms", return_value=None):
            assert batched == [await read_all(caller, request) for request in requests]
        with mock.patch.object(term_search, "RARE_ENTRIES_MAX", 1):
            assert batched == await asyncio.gather(*(read_all(caller, request) for request in requests))
        assert found == await read_all(caller, ListTransfersRequest(reference=id_of("r"), page_size=2))

    lived(
        layout, HISTORY + "reverse a b 1 id=v2 of=c1\nreverse a b 1 id=v3 of=t1 ref=q\npost a h 1 id=t6 ref=q", scenario
    )


def test_page_of_transfers_reads_each_journal_row_once():
    async def scenario(caller):
        with mock.patch.object(Journal, "read", autospec=True, side_effect=Journal.read) as read:
            transfers = await read_all(caller, ListTransfersRequest(account=id_of("a"), newest_first=True))
        positions = [position for call in read.call_args_list for position in call.args[1].tolist()]
        assert [positions.count(transfer.position) for transfer in transfers] == [1, 1, 1]

    lived(Layout(1), "post a b 1 id=t\nreserve a b 5 id=r\ncommit a b 2 id=c of=r", scenario)


def test_page_extends_the_index_only_after_a_payment_of_its_account():
    async def scenario(caller):
        request = ListTransfersRequest(account=id_of("a"))
        await read_all(caller, request)
        with mock.patch.object(StatementReader, "cover", autospec=True, side_effect=StatementReader.cover) as cover:
            await caller.say("post b h 1 id=other")
            assert len(await read_all(caller, request)) == 1
            assert not cover.called
            for count, line in enumerate(("reserve b a 5 id=r", "commit b a 2 id=c of=r", "post a b 1 id=own"), 2):
                await caller.say(line)
                assert len(await read_all(caller, request)) == count

    lived(Layout(1), "post a b 1 id=t", scenario)


def test_stale_newest_first_statement_omits_an_entry_that_its_closing_balance_is_missing(monkeypatch):
    async def scenario(caller):
        caller.interrupt(monkeypatch, StatementReader, "run_short", "post a b 7 id=later\nhistory later")
        request = ListEntriesRequest(account=id_of("a"), newest_first=True, consistency={"stale": {}})
        assert [signed(entry.running_balance) for entry in await read_all(caller, request)] == [-3, -1]

    lived(Layout(1), "post a b 1 id=t1\npost a b 2 id=t2", scenario)


@pytest.mark.long
def test_concurrent_chain_lookups_each_return_only_their_own_legs():
    async def scenario(caller):
        pages = await asyncio.gather(*(caller.ask(GetChainRequest(id=id_of(leg)), GetChainResponse) for leg in "wxv"))
        legs = [[leg.transfer.id for leg in page.legs] for page in pages]
        assert legs == [[*map(id_of, names)] for names in ("vw", "xyz", "vw")]

    lived(TWO, "post a h 1 id=v + post a b 1 id=w\npost a b 1 id=x + post a h 1 id=y + post a h 1 id=z", scenario)


def test_only_the_lookup_of_a_refused_chain_leaves_its_batch():
    async def scenario(caller):
        with mock.patch.object(chains, "get_chain", wraps=chains.get_chain) as read_alone:
            reads = (caller.ask(GetChainRequest(id=id_of(leg)), GetChainResponse) for leg in "uwx")
            legs = [[leg.transfer.id for leg in chain.legs] for chain in await asyncio.gather(*reads)]
        assert legs == [[*map(id_of, names)] for names in ("u", "vw", "xy")]
        assert [call.args[1].id for call in read_alone.call_args_list] == [id_of("x")]

    refused_chain = "post a b 1 id=x + reverse a b 9 id=y of=u"
    lived(TWO, f"post a b 1 id=u\npost a h 1 id=v + post a b 1 id=w\n{refused_chain}", scenario)


def test_reads_see_a_new_payment_without_forcing_a_checkpoint():
    async def scenario(caller):
        await caller.say("post a b 5 id=t ref=r")
        with mock.patch.object(StatementReader, "_save_through", side_effect=AssertionError):
            (entry,) = await read_all(caller, ListEntriesRequest(account=id_of("a")))
            assert len(await read_all(caller, ListTransfersRequest(account=id_of("a")))) == 1
            assert len(await read_all(caller, ListTransfersRequest(reference=id_of("r")))) == 1
            assert (await caller.ask(GetTransferHistoryRequest(id=id_of("t")), GetTransferHistoryResponse)).events
            assert not (await caller.ask(ListAccountsRequest(name="nobody"), ListAccountsResponse)).accounts
            request = GetBalanceAtRequest(account=id_of("a"), time=entry.timestamp, after_transfer=id_of("t"))
            balance, has_entry, ledger = await read_all(caller, request)
        assert (signed(balance.balance), has_entry, ledger) == (-5, True, 1)

    lived(TWO, "", scenario)


@pytest.mark.long
def test_blocked_or_invalid_read_does_not_affect_other_reads_in_the_same_batch():
    async def scenario(caller):
        caller.cluster.nodes[1].crash()
        payment = asyncio.create_task(caller.say("post a b 5 id=open"))
        await asyncio.sleep(0.1)
        requests = [ListTransfersRequest(account=id_of(name)) for name in ("a", "h")]
        requests += ListTransfersRequest(account=id_of("h"), page_token="?"), ListTransfersRequest(account=b"short")
        blocked, free, *invalid = (asyncio.create_task(read_all(caller, request)) for request in requests)
        assert len(await free) == 1
        errors = await asyncio.gather(*invalid, return_exceptions=True)
        assert [error.code() for error in errors] == [grpc.StatusCode.INVALID_ARGUMENT] * 2
        await asyncio.sleep(2 * view_batches.SHARED_WAIT_S_MAX)
        assert not blocked.done()
        await caller.cluster.nodes[1].start()
        await payment
        assert [item.transfer.id for item in await blocked] == [id_of("t"), id_of("open")]

    lived(TWO, "post a h 1 id=t", scenario)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("payee", ["h", "b"], ids=["in the replica", "in the router"])
def test_transfer_list_page_excludes_the_effects_of_later_reversals_and_captures(payee, monkeypatch):
    async def scenario(caller):
        later = f"reverse a {payee} 1 id=v of=t\ncommit a {payee} 5 id=c of=r"
        if payee == "h":
            caller.interrupt(monkeypatch, StatementReader, "catch_up", later)
        else:
            caller.overtake("GetTransfers", later)
        # With a filter, the router needs the coordinator for the reversed amount.
        payment, reservation = await read_all(caller, ListTransfersRequest(account=id_of("a"), amount_min=uint128(1)))
        assert (payment.reversed.low, reservation.reservation_state) == (0, RESERVATION_STATE_OPEN)
        assert len(await read_all(caller, ListTransfersRequest(account=id_of("a")))) == 4

    lived(TWO, f"post a {payee} 2 id=t\nreserve a {payee} 5 id=r", scenario)
