"""Tests that reads stay correct and complete when a router's placement is stale or groups are slow or unavailable."""

import asyncio
import math
from itertools import count
from operator import call
from typing import Any
from unittest import mock

import grpc
import msgspec
import pytest

from engine.rpc.faults import Reason, fault_from_rpc_error, fault_from_status
from engine.rpc.groups.group_client import SNAPSHOT_TIME_KEY
from engine.service.reading import history, transfers
from engine.service.reading.statements import StatementReader
from postingengine.common.amounts import uint128
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    DescribeClusterResponse,
    ListOpenRequest,
    ListOpenResponse,
    ReadSettingsRequest,
    ReadSettingsResponse,
)
from postingengine.v1.day_report_pb2 import ReportDayRequest, ReportDayResponse
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    GetAccountsRequest,
    GetAccountsResponse,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
    PostTransfersRequest,
    PostTransfersResponse,
    UpdateAccountsRequest,
)
from postingengine.v1.transfer_pb2 import CHAIN_STATE_REFUSED, RESERVATION_STATE_RELEASED, TRANSFER_KIND_RESERVE
from postingengine.v1.types_pb2 import Basis, Consistency
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout, cluster
from tests.equality.play import (
    CALL_S,
    DATE,
    account_answer,
    code_of,
    day_ns,
    id_of,
    name_of,
    number,
    signed,
    transfers_of,
)
from tests.support.router.paging import ACCOUNTS, TWO, Caller, lived

ALONE = Layout(1, (("h", 0), ("stays", 0), ("a", 0)), grows=(0,))


@pytest.mark.long
def test_router_discovers_a_new_group_even_if_all_groups_are_slow() -> None:
    beginning = "post a h 5 id=t\ngrow 0\nslow 0 by=1.4\nslow 1 by=1.4\nslow 2 by=1.4"
    assert lived(TWO, beginning, lambda caller: caller.say("read h")) == ["posted 0/5"]


def test_read_timeout_fault_names_the_unavailable_group_not_the_slow_one() -> None:
    request = GetAccountsRequest(ids=[id_of("h"), id_of("b")])
    told = lived(TWO, "split h\nslow 0 by=0.3\naway 1", lambda caller: caller.ask(request, GetAccountsResponse))
    assert [getattr(fault_from_status(one.fault), "group", None) for one in told.accounts] == [1, 1]


def test_partial_account_list_does_not_wait_for_an_unavailable_group_of_a_split_account() -> None:
    async def live(caller: Caller) -> None:
        began_s = caller.cluster.loop.time()
        page = await caller.ask(ListAccountsRequest(return_partial_success=True), ListAccountsResponse)
        assert caller.cluster.loop.time() - began_s < CALL_S * 0.8, "in virtual time"
        assert (page.missing, [one.HasField("fault") for one in page.accounts]) == ([1], [True, False, False])

    lived(TWO, "split h\naway 1", live)


def test_statement_includes_entries_from_a_group_unknown_to_the_router() -> None:
    request = ListEntriesRequest(account=id_of("stays"))
    beginning = "grow 0\nsplit stays\npost h stays 5 id=t"
    told = lived(ALONE, beginning, lambda caller: caller.ask(request, ListEntriesResponse))
    assert [name_of(one.transfer_id) for one in told.entries] == ["t"]


def test_statement_is_complete_if_the_account_is_split_during_the_read() -> None:
    async def live(caller: Caller) -> list[int]:
        caller.overtake("ListEntries", "split h\npost b h 100 id=in\npost h a 100 id=out")
        told = await caller.ask(ListEntriesRequest(account=id_of("h")), ListEntriesResponse)
        return [signed(one.running_balance) for one in told.entries]

    assert lived(TWO, "", live) == [100, 0]


def test_open_reservation_list_includes_a_group_unknown_to_the_router() -> None:
    async def live(caller: Caller) -> set[str]:
        page = await caller.ask(ListOpenRequest(), ListOpenResponse)
        assert page.next_page_token
        page = await caller.ask(ListOpenRequest(page_token=page.next_page_token), ListOpenResponse)
        return {name_of(one.id) for one in page.reservations}

    assert lived(ALONE, "grow 0\nreserve a h 5 id=t", live) == {"t"}


def test_page_token_works_on_a_router_that_does_not_know_its_group_yet() -> None:
    async def live(caller: Caller) -> set[str]:
        page = await caller.ask(ListOpenRequest(), ListOpenResponse, ROUTER)
        page = await caller.ask(ListOpenRequest(page_token=page.next_page_token), ListOpenResponse)
        return {name_of(one.id) for one in page.reservations}

    assert lived(ALONE, "grow 0\nreserve a h 5 id=t", live) == {"t"}


def test_open_reservation_list_does_not_restart_after_a_release_and_a_split() -> None:
    request = ListTransfersRequest(account=id_of("h"), open_holds=True)
    then = "release h a id=r of=t2\nsplit h\nreserve h b 1 id=t3\nreserve h b 1 id=t4"
    beginning = "reserve h a 1 id=t1\nreserve h a 1 id=t2"
    pages = lived(TWO, beginning, lambda caller: caller.pages(request, ListTransfersResponse, then))
    assert [name_of(one.transfer.id) for page in pages for one in page.transfers] == ["t1", "t3", "t4"]


def test_value_date_statement_has_no_duplicate_entries_under_clock_skew() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.cluster.nodes[1].skew_s = -2.0
        await caller.say("post a h 1 id=t1 day=-2\npost b h 2 id=t2 day=-1\npost b h 4 id=t3 day=-1")
        request = ListEntriesRequest(account=id_of("h"), basis=Basis.BASIS_VALUE, page_size=2)
        pages = [await caller.ask(request, ListEntriesResponse)]
        await caller.say("post b h 8 id=late day=-3")
        request.page_token, request.page_size = pages[0].next_page_token, 0
        pages.append(await caller.ask(request, ListEntriesResponse))
        return [name_of(one.transfer_id) for page in pages for one in page.entries]

    assert lived(TWO, "split h", live) == ["t1", "t2", "t3"]


def test_transfer_list_shows_a_reservation_as_released_despite_a_lagging_replica() -> None:
    async def live(caller: Caller) -> list[int]:
        call, coordinator = caller.cluster.wire.call, caller.cluster.nodes[1].address
        request = GetTransfersRequest(ids=[id_of("t")]).SerializeToString()
        behind = await call("", coordinator, "/postingengine.v1.PostingService/GetTransfers", request, CALL_S, ())
        await caller.say("release a b id=r of=t")

        async def lagging(sender: str, address: str, method: str, request: bytes, *rest: Any) -> bytes:
            """As a follower answers, to whatever need not be fresh."""
            is_asked = address == coordinator and method.endswith("/GetTransfers")
            if is_asked and GetTransfersRequest.FromString(request).consistency.HasField("at_least"):
                return behind
            return await call(sender, address, method, request, *rest)

        caller.cluster.wire.call = lagging  # type: ignore[assignment]
        asked = ListTransfersRequest(account=id_of("a"), kinds=[TRANSFER_KIND_RESERVE])
        return [one.reservation_state for one in (await caller.ask(asked, ListTransfersResponse)).transfers]

    assert lived(TWO, "reserve a b 5 id=t", live) == [RESERVATION_STATE_RELEASED]


@pytest.mark.long
@pytest.mark.parametrize("basis", [Basis.BASIS_BOOKED, Basis.BASIS_VALUE])
def test_running_balance_ignores_backdated_entry_in_a_group_added_between_pages(basis: Any) -> None:
    request = ListEntriesRequest(account=id_of("stays"), basis=basis, from_time=day_ns(-1))
    beginning = "split stays\npost a stays 1 id=t1\npost b stays 2 id=t2\npost a stays 4 id=t3"
    then = "grow 0\npost h stays 100 id=late day=-2"
    pages = lived(TWO, beginning, lambda caller: caller.pages(request, ListEntriesResponse, then))
    assert [signed(one.running_balance) for page in pages for one in page.entries] == [1, 3, 7]


def test_transfer_list_is_complete_if_the_account_is_split_during_the_read() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake("ListTransfers", "split h\npost b h 100 id=in\npost h a 100 id=out")
        told = await caller.ask(ListTransfersRequest(account=id_of("h")), ListTransfersResponse)
        return [name_of(one.transfer.id) for one in told.transfers]

    assert lived(TWO, "", live) == ["in", "out"]


@pytest.mark.long
@pytest.mark.parametrize("step", [1, -1], ids=["oldest first", "newest first"])
def test_amount_filtered_pagination_returns_every_match_in_both_orders(step: int) -> None:
    request = ListTransfersRequest(account=id_of("a"), amount_min=uint128(5), newest_first=step < 0)
    beginning = "reserve a b 1 id=hold\npost a b 5 id=t1\nrelease a b id=small of=hold\npost a b 6 id=t2"
    pages = lived(TWO, beginning, lambda caller: caller.pages(request, ListTransfersResponse, ""))
    assert [name_of(one.transfer.id) for page in pages for one in page.transfers] == ["t1", "t2"][::step]
    assert not pages[-1].next_page_token


@pytest.mark.long
def test_name_search_returns_a_split_account_once_after_a_group_is_added() -> None:
    async def live(caller: Caller) -> list[str]:
        await caller.play([])
        accounts = [Account(id=id_of(name), ledger=1, name=f"of {name}") for name in ("h", "stays")]
        await caller.ask(CreateAccountsRequest(accounts=accounts), CreateAccountsResponse)
        await caller.say("split stays\ngrow 0\nsplit h")
        told = await caller.ask(ListAccountsRequest(name="of *"), ListAccountsResponse)
        return [name_of(one.state.account.id) for one in told.accounts]

    with cluster(1, TWO) as one:
        assert one.loop.run_until_complete(live(Caller(one))) == ["stays", "h"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("closed", [False, True])
def test_unavailable_group_fails_only_its_own_account_updates_in_a_batch(closed: bool) -> None:
    told = lived(TWO, "away 1", lambda caller: caller.update("a", "b", closed=closed))
    assert told[0] == "ACCOUNT_UPDATED" and told[1].startswith("no answer")


def test_close_is_refused_if_the_account_is_concurrently_split_and_credited() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake("UpdateAccounts", "split h\npost b h 100 id=in")
        return await caller.update("h", closed=True) + await caller.say("read h")

    assert lived(TWO, "", live) == ["ACCOUNT_NOT_EMPTY", "posted 0/100"]


def test_freeze_during_a_split_applies_to_all_buckets() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake("MakeBuckets", "update h id=u version=1 frozen")
        await caller.say("split h by=other")
        return await caller.say("split a\npost b h 1 id=in")

    assert lived(TWO, "", live)[-1] == "CREDIT_ACCOUNT_FROZEN"


@pytest.mark.long
def test_split_succeeds_despite_a_slow_group_and_an_unavailable_group() -> None:
    layout = Layout(3, (("h", 0), ("b", 1)))
    assert lived(layout, "slow 0 by=0.6\naway 2", lambda caller: caller.say("split b")) == [""]


def test_split_preserves_the_available_amount_of_an_account_with_overdraft() -> None:
    request = GetAccountsRequest(ids=[id_of("h")])
    beginning = "update h id=u version=1 limit=debits overdraft=5\nsplit h"
    told = lived(TWO, beginning, lambda caller: caller.ask(request, GetAccountsResponse))
    assert signed(told.accounts[0].state.balances.available) == 5


def test_open_transaction_list_shows_a_transaction_with_a_conflicting_id_as_refused() -> None:
    async def live(caller: Caller) -> list[int]:
        coordinator = caller.cluster.nodes[1].address
        caller.cluster.wire.cut |= {(OTHER_ROUTER, coordinator), (caller.cluster.nodes[2].process.name, coordinator)}
        await caller._timed(read_lines("post stays b 7 id=t")[0].act, OTHER_ROUTER)
        told = await caller.ask(ListOpenRequest(groups=[2], return_partial_success=True), ListOpenResponse, ROUTER)
        return [one.state for one in told.chains]

    layout = Layout(3, (("a", 0), ("b", 1), ("stays", 2)))
    assert lived(layout, "post a b 5 id=t", live) == [CHAIN_STATE_REFUSED]


def test_split_account_read_includes_the_bucket_of_a_newly_added_group() -> None:
    request = GetAccountsRequest(ids=[id_of("stays")], with_buckets=True)
    told = lived(
        TWO, "split stays\npost b stays 5 id=t\ngrow 0", lambda caller: caller.ask(request, GetAccountsResponse)
    )
    assert [(one.group, signed(one.balances.balance)) for one in told.accounts[0].buckets] == [(0, 0), (1, 5), (2, 0)]


def names_in(*pages: ListTransfersResponse) -> list[str]:
    return [name_of(one.transfer.id) for page in pages for one in page.transfers]


def test_transfer_list_is_complete_if_the_account_changes_group_during_the_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def live(caller: Caller) -> list[str]:
        caller.interrupt(monkeypatch, StatementReader, "catch_up", "grow 0")
        return names_in(await caller.ask(ListTransfersRequest(account=id_of("h")), ListTransfersResponse))

    assert lived(ALONE, "post a h 5 id=t", live) == ["t"]


@pytest.mark.parametrize("step", [1, pytest.param(-1, marks=pytest.mark.long)], ids=["oldest first", "newest first"])
def test_partial_list_returns_each_transfer_once_if_a_group_fails_between_pages(step: int) -> None:
    request = ListTransfersRequest(reference=id_of("r"), return_partial_success=True, newest_first=step < 0)
    request.page_size, payees = 2, "bbhbb"
    beginning = "\n".join(f"post a {payee} 1 id=t{at} ref=r" for at, payee in enumerate(payees))
    pages = lived(TWO, beginning, lambda caller: caller.pages(request, ListTransfersResponse, "away 1"))
    assert names_in(*pages) == [f"t{at}" for at in range(len(payees))][::step]
    assert all(page.missing == [1] for page in pages[1:])


@pytest.mark.long
def test_pagination_completes_if_more_than_a_page_of_transfers_share_a_timestamp() -> None:
    async def live(caller: Caller) -> None:
        for node in caller.cluster.nodes[1:]:
            node.skew_s = -0.05
        await caller.say(" ; ".join(f"post a {payee} 1 id=t{at}" for at, payee in enumerate("bbbbbbhhhcc")))
        whole = await caller.ask(ListTransfersRequest(account=id_of("a")), ListTransfersResponse)
        times = [one.timestamp for one in whole.transfers]
        assert max(map(times.count, times)) == 3
        for step in (1, -1):
            request = ListTransfersRequest(account=id_of("a"), newest_first=step < 0)
            assert names_in(*await caller.pages(request, ListTransfersResponse, "")) == names_in(whole)[::step]

    lived(Layout(4, (("a", 0), ("b", 1), ("h", 2), ("c", 3))), "account c", live)


def test_account_list_fails_if_a_new_group_is_missing_from_the_router_config() -> None:
    async def live(caller: Caller) -> None:
        directory = caller.cluster.routers[0].posting.directory
        directory.config = msgspec.structs.replace(directory.config, groups=directory.config.groups[:2])
        del directory.clients[2]
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await caller.pages(ListAccountsRequest(), ListAccountsResponse, "grow 0")
        assert getattr(fault_from_rpc_error(failed.value), "reason", None) == Reason.GROUP_UNKNOWN

    lived(TWO, "", live)


@pytest.mark.long
def test_router_discovers_a_new_group_without_waiting_for_a_group_that_is_down() -> None:
    async def live(caller: Caller) -> None:
        caller.cluster.nodes[1].crash()
        request = GetAccountsRequest(ids=[id_of("h"), id_of("b")])
        found, (told,) = await asyncio.gather(caller.ask(request, GetAccountsResponse), caller.say("transfer t"))
        assert told.startswith("POSTED")
        assert [one.HasField("state") for one in found.accounts] == [True, False]

    lived(TWO, "post a stays 1 id=t\ngrow 0", live)


def test_settings_and_cluster_status_reads_succeed_when_all_groups_are_slow() -> None:
    async def live(caller: Caller) -> None:
        assert (await caller.ask(ReadSettingsRequest(), ReadSettingsResponse)).settings
        assert len((await caller.ask(DescribeClusterRequest(), DescribeClusterResponse)).groups) == 2

    lived(Layout(2), "slow 0 by=1.4\nslow 1 by=1.4", live)


def test_stale_transfer_list_does_not_wait_for_an_unavailable_coordinator() -> None:
    async def live(caller: Caller) -> None:
        request = ListTransfersRequest(account=id_of("a"), consistency=Consistency(stale=Consistency.Stale()))
        began_s = caller.cluster.loop.time()
        assert names_in(await caller.ask(request, ListTransfersResponse)) == ["t"]
        assert caller.cluster.loop.time() - began_s < CALL_S / 2, "in virtual time"

    lived(TWO, "post a b 5 id=t\nlist a\naway 1", live)


def test_account_read_omits_a_slow_groups_balance_that_misses_the_snapshot() -> None:
    async def live(caller: Caller) -> list[bool]:
        caller.cluster.be_late(1, CALL_S * 0.6)
        told = await caller.ask(GetAccountsRequest(ids=[id_of("a"), id_of("b")]), GetAccountsResponse)
        return [one.HasField("state") for one in told.accounts]

    assert lived(TWO, "", live) == [True, False]


def test_per_group_available_balance_counts_a_released_reservation_only_once() -> None:
    async def live(caller: Caller) -> list[int]:
        call, moving = caller.cluster.wire.call, list[asyncio.Task[list[str]]]()

        async def behind_a_move(sender: str, address: str, method: str, *rest: Any) -> bytes:
            if SNAPSHOT_TIME_KEY in dict(rest[-1]):
                moving[:] = moving or [asyncio.create_task(caller.say("post poor a 900 id=out"))]
                await asyncio.shield(moving[0])
            return await call(sender, address, method, *rest)

        caller.cluster.wire.call = behind_a_move  # type: ignore[assignment]
        told = await caller.ask(GetAccountsRequest(ids=[id_of("poor")], with_buckets=True), GetAccountsResponse)
        return [signed(one.balances.available) for one in told.accounts[0].buckets]

    beginning = "account poor limit=debits\nsplit poor\npost b poor 1000 id=in\nreserve poor b 70 id=r"
    assert lived(TWO, f"{beginning}\nrelease poor b id=back of=r", live) == [0, 1000]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("read", ["balance", "statement", "list"])
def test_cross_group_historical_reads_are_repeatable_under_clock_skew(read: str) -> None:
    async def live(caller: Caller) -> None:
        async def told() -> object:
            if read == "balance":
                at = GetBalanceAtRequest(account=id_of("h"), time=past_ns)
                return (await caller.ask(at, GetBalanceAtResponse, ROUTER)).balance
            if read == "statement":
                lines = ListEntriesRequest(account=id_of("h"), to_time=past_ns)
                return list((await caller.ask(lines, ListEntriesResponse, ROUTER)).entries)
            found = ListTransfersRequest(account=id_of("h"), to_time=past_ns)
            return names_in(await caller.ask(found, ListTransfersResponse, ROUTER))

        caller.cluster.nodes[1].skew_s = -0.2
        await asyncio.sleep(0.3)
        past_ns = caller.cluster.now_ns() - 1
        before = await told()
        await caller.say("post b h 5 id=t")
        assert await told() == before

    lived(TWO, "split h", live)


@pytest.mark.long
def test_delayed_statement_excludes_entries_after_the_requested_end_time() -> None:
    async def live(caller: Caller) -> None:
        one = caller.cluster
        one.nodes[1].crash()
        paying = asyncio.create_task(caller.say("post a b 5 id=t"))
        await asyncio.sleep(0.1)
        request = ListEntriesRequest(account=id_of("a"), to_time=one.now_ns() + 11 * 10**9)
        asked = asyncio.create_task(one.call("ListEntries", request, ListEntriesResponse, 3 * CALL_S))
        await asyncio.sleep(12)
        await paying
        await caller.say("post a h 7 id=late")
        await one.nodes[1].start()
        assert not (await asked).entries

    lived(TWO, "", live)


@pytest.mark.long
def test_transfer_history_and_state_agree_during_a_concurrent_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def live(caller: Caller) -> list[str]:
        caller.interrupt(monkeypatch, StatementReader, "read_views", "commit a h 5 id=paid of=t")
        return await caller.say("history t")

    assert lived(TWO, "reserve a h 5 id=t", live) == ["POSTED, moved 5, open; t 5"]


def test_history_shows_the_coordinators_expiry_while_the_payers_group_is_down() -> None:
    async def live(caller: Caller) -> str:
        caller.cluster.nodes[0].crash()
        await asyncio.sleep(1.5)
        told = await caller.ask(GetTransferHistoryRequest(id=id_of("t")), GetTransferHistoryResponse)
        return caller._stored(told.transfer)

    assert lived(TWO, "reserve a b 5 id=t timeout=1", live) == "POSTED, moved 5, expired"


@pytest.mark.long
def test_group_day_report_is_unchanged_on_a_router_that_missed_a_cutover() -> None:
    async def live(caller: Caller) -> None:
        request = ReportDayRequest(date=DATE, groups=[0])
        (before,) = (await caller.ask(request, ReportDayResponse)).groups
        await caller.say("grow 0")
        (behind,) = (await caller.ask(request, ReportDayResponse)).groups
        assert behind.lines == before.lines

    lived(ALONE, "post stays h 5 id=t\nclose 1", live)


@pytest.mark.long
def test_new_scan_of_entry_sums_includes_payments_made_since_an_earlier_scan() -> None:
    request = SumEntriesRequest(date=DATE, first_date="2023-11-12", ledger=1, code=code_of("h"), page_size=1)
    request.weights[:], request.paid_by = (1, 1, 1), id_of("stays")

    async def live(caller: Caller) -> int:
        assert (await caller.ask(request, SumEntriesResponse)).next_page_token
        await caller.say("post stays h 3 id=paid day=-1 flags=LATE")
        return int.from_bytes((await caller.ask(request, SumEntriesResponse)).accounts[40:], "little")

    assert lived(Layout(1), "post a h 5 id=t\npost a b 6 id=u\nclose 1", live) == 3


def test_transfer_list_stays_consistent_if_the_account_is_split_between_pages() -> None:
    async def live(caller: Caller) -> list[str]:
        request = ListTransfersRequest(account=id_of("h"), page_size=1)
        first = await caller.ask(request, ListTransfersResponse, ROUTER)
        await caller.say("split h")
        caller.overtake_at(1, "ListTransfers", "post a h 100 id=in\npost h b 100 id=out", router=ROUTER)
        request.page_token, request.page_size = first.next_page_token, 0
        return names_in(first, await caller.ask(request, ListTransfersResponse, ROUTER))

    assert lived(TWO, "post a h 1 id=t1\npost a h 1 id=t2", live) == ["t1", "t2"]


def test_open_reservations_are_filtered_by_their_reported_timestamp() -> None:
    async def live(caller: Caller) -> list[list[str]]:
        async def holds(**span: Any) -> Any:
            return await caller.ask(ListTransfersRequest(account=id_of("a"), open_holds=True, **span), kind)

        kind = ListTransfersResponse
        own_ns, other_ns = (one.timestamp for one in (await holds()).transfers)
        spans = {"to_time": other_ns + 1}, {"from_time": other_ns + 1}, {"from_time": own_ns, "to_time": other_ns}
        found = [names_in(await holds(**span)) for span in spans]
        await caller.say("release a b id=r of=other")
        return [*found, names_in(await holds(to_time=own_ns))]

    beginning = "reserve a h 5 id=own\nreserve a b 5 id=other"
    assert lived(TWO, beginning, live) == [["own", "other"], [], ["own"], []]


def test_open_reservation_list_covers_a_new_group_known_only_to_the_previous_pages_router() -> None:
    async def live(caller: Caller) -> set[str]:
        caller.cluster.nodes[1].crash()
        request = ListOpenRequest(return_partial_success=True)
        pages = [await caller.ask(request, ListOpenResponse, ROUTER)]
        while pages[-1].next_page_token:
            request.page_token = pages[-1].next_page_token
            pages.append(await caller.ask(request, ListOpenResponse))
        return {name_of(one.id) for page in pages[1:] for one in page.reservations}

    assert lived(TWO, "grow 0\nreserve a h 5 id=t", live) == {"t"}


@pytest.mark.long
def test_cross_group_lookup_never_shows_a_commit_with_its_reservation_open() -> None:
    async def live(caller: Caller) -> None:
        caller.overtake_at(0, "GetTransfers", "commit a b 5 id=paid of=t\nread a")
        told = await caller.ask(GetTransfersRequest(ids=[id_of("t"), id_of("paid")]), GetTransfersResponse)
        assert [caller._stored(one.stored) for one in told.transfers] == [committed, "POSTED, moved 5"]
        caller.overtake_at(0, "GetTransferHistory", "commit a b 5 id=paid2 of=t2\nread a")
        life = await caller.ask(GetTransferHistoryRequest(id=id_of("t2")), GetTransferHistoryResponse)
        assert caller._stored(life.transfer) == committed

    committed = "POSTED, moved 5, committed"
    lived(TWO, "reserve a b 5 id=t\nreserve a b 5 id=t2", live)


def test_chunked_transfer_lookup_in_one_group_is_a_consistent_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async def live(caller: Caller) -> list[str]:
        caller.interrupt(
            monkeypatch, transfers, "encode_current_transfers", "commit a h 5 id=paid of=t\nreverse a h 1 id=v of=p"
        )
        chunk_readers = iter((read_chunk, transfers.encode_current_transfers))  # Interrupt the second.
        monkeypatch.setattr(
            transfers,
            "encode_current_transfers",
            lambda *arguments, **options: call(next(chunk_readers), *arguments, **options),
        )
        request = GetTransfersRequest(ids=map(id_of, ("t", "p", "v", "r", "paid")))
        return [caller._stored(one.stored) for one in (await caller.ask(request, GetTransfersResponse)).transfers]

    read_chunk = transfers.encode_current_transfers
    beginning = "reserve a h 5 id=t\npost a h 2 id=p\nreserve a h 3 id=t2\nrelease a h id=r of=t2"
    with mock.patch.object(transfers, "IDS_PER_JOB_MAX", 4), mock.patch.object(transfers, "SHORT_IDS_MAX", 4):
        told = lived(Layout(1), beginning, live)
    assert told[:3] == ["POSTED, moved 5, committed", "POSTED, moved 2, reversed 1", "POSTED, moved 1"]


def accounts_in(caller: Caller, told: GetAccountsResponse) -> list[str]:
    return [caller._fault(one) or account_answer(one) for one in told.accounts]


def test_account_read_includes_a_new_payer_if_its_payment_is_visible() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake_at(1, "GetAccounts", "account new\npost new b 5 id=t")
        return accounts_in(caller, await caller.ask(GetAccountsRequest(ids=map(id_of, ("new", "b"))), kind))

    kind = GetAccountsResponse
    assert lived(TWO, "", live) == ["posted 5/0", "posted 0/5"]


def test_concurrently_closed_account_is_read_with_its_final_balance() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake_at(0, "GetAccounts", "", "post a stays 5 id=out\nupdate a id=u version=1 closed")
        return accounts_in(caller, await caller.ask(GetAccountsRequest(ids=map(id_of, "ab")), GetAccountsResponse))

    assert lived(TWO, "post b a 5 id=t", live) == ["posted 5/5, closed", "posted 5/0"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("payments", "told"), [(2, ["posted 2/0", "posted 0/2"]), (30, ["no answer: MOMENT_UNKNOWN"])])
def test_account_read_is_consistent_or_fails_under_large_clock_skew(payments: int, told: list[str]) -> None:
    async def live(caller: Caller) -> list[str]:
        caller.cluster.nodes[0].skew_s = 20.0
        caller.overtake_at(1, "GetAccounts", *(f"post a b 1 id=t{at}" for at in range(payments)))
        return accounts_in(caller, await caller.ask(GetAccountsRequest(ids=map(id_of, "ab")), GetAccountsResponse))

    assert lived(TWO, "", live)[-len(told) :] == told


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("skew_s", [-1.0, -30.0])
def test_snapshot_read_does_not_mistake_reservation_churn_for_an_idle_account(skew_s: float) -> None:
    async def live(caller: Caller) -> list[str]:
        call, holds, (_, late, behind) = caller.cluster.wire.call, count(), caller.cluster.nodes

        async def held_meanwhile(sender: str, address: str, method: str, *rest: Any) -> bytes:
            is_asked = (sender, address) == (OTHER_ROUTER, late.address) and method.endswith("/GetAccounts")
            if not is_asked or SNAPSHOT_TIME_KEY in dict(rest[-1]):
                return await call(sender, address, method, *rest)
            await asyncio.sleep(0.02)
            await asyncio.create_task(caller.say(f"reserve b a 5 id=h{(at := next(holds))}\nread b"))
            answer = await call(sender, address, method, *rest)
            await asyncio.create_task(caller.say(f"release b a id=r{at} of=h{at}\nread b"))
            return answer

        behind.skew_s, caller.cluster.wire.call = skew_s, held_meanwhile  # type: ignore[assignment]
        return accounts_in(caller, await caller.ask(GetAccountsRequest(ids=map(id_of, "abc")), GetAccountsResponse))

    with cluster(1, Layout(3, (("a", 0), ("b", 1), ("c", 2)))) as one:
        caller, one.nodes[2].skew_s = Caller(one), skew_s if skew_s < -10 else 0.0  # time never runs back so far
        one.loop.run_until_complete(caller.play(read_lines(f"{ACCOUNTS}account c")))
        told = one.loop.run_until_complete(live(caller))
    if skew_s < -10:
        assert told[2] == "no answer: MOMENT_UNKNOWN"
    else:
        assert told[:2] == ["posted 0/0, reserved 0/5", "posted 0/0, reserved 5/0"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("skew_s", [0.0, -0.05])
def test_reservation_expiring_during_a_read_is_released_on_both_accounts(skew_s: float) -> None:
    async def live(caller: Caller) -> list[int]:
        caller.cluster.nodes[0].skew_s = skew_s
        await caller.say("wait 1\nreserve a b 7 id=t timeout=1\nwait 0.9")
        caller.overtake_at(1, "GetAccounts", "wait 0.1")
        told = await caller.ask(GetAccountsRequest(ids=map(id_of, "ab")), GetAccountsResponse)
        payer, payee = (one.state.balances for one in told.accounts)
        return [number(payer.debits_reserved), number(payee.credits_reserved)]

    assert lived(TWO, "", live) == [0, 0]


@pytest.mark.long
def test_open_reservation_list_omits_a_reservation_whose_expiry_is_still_propagating() -> None:
    async def live(caller: Caller) -> list[bytes]:
        return [one.id for one in (await caller.ask(ListOpenRequest(groups=[0]), ListOpenResponse)).reservations]

    assert lived(TWO, "reserve a b 7 id=t timeout=1\nslow 1 by=0.3\nwait 1.05", live) == []


def test_partial_list_includes_a_group_that_was_unresponsive_only_at_first() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.cluster.be_late(1, math.inf)
        caller.cluster.loop.call_later(0.9, caller.cluster.be_late, 1, 0)
        request = ListTransfersRequest(reference=id_of("r"), return_partial_success=True)
        return [name_of(one.transfer.id) for one in (await caller.ask(request, ListTransfersResponse)).transfers]

    layout = Layout(2, (("b", 1), ("h", 1)))
    assert lived(layout, "wait 1\npost b h 5 id=t ref=r", live) == ["t"]


@pytest.mark.parametrize("again", ["post b a 1 id=t", "post b h 1 id=n + post stays a 5 id=t"])
def test_lookup_returns_the_posted_transfer_not_a_conflict_if_its_group_is_slow(again: str) -> None:
    async def live(caller: Caller) -> list[str]:
        rows = [row for chain in read_lines(again)[0].act.chains for row in transfers_of(chain)]
        await caller.ask(PostTransfersRequest(transfers=rows), PostTransfersResponse)
        return await caller.say("wait 3\nslow 1 by=0.7\ntransfer t")

    assert lived(Layout(2, (("b", 1), ("h", 1))), "post b h 5 id=t", live)[-1] == "POSTED, moved 5"


@pytest.mark.long
def test_daily_report_excludes_internal_rebalancing_between_groups_of_a_split_account() -> None:
    beginning = "account poor limit=debits\nsplit poor\npost a poor 9 id=in\npost poor b 9 id=out"
    assert lived(TWO, beginning, lambda caller: caller.say("close 1\nday 1"))[-1].endswith(", 2 took effect")


def test_account_id_of_wrong_length_fails_the_read_and_names_its_index() -> None:
    request = GetAccountsRequest(ids=[id_of("b"), id_of("a"), b"short"])
    with pytest.raises(grpc.aio.AioRpcError, match=r"ids\[2\] must be 16 bytes; got 5"):
        lived(TWO, "", lambda caller: caller.ask(request, GetAccountsResponse))


def test_truncated_transfer_history_keeps_the_earliest_events_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "EVENTS_MAX", 4)
    first, *commits = (f"commit a b 1 id=k{at} of=t flags=KEEP_REST" for at in range(4))
    beginning = "\n".join(("reserve a b 9 id=t", first, "reverse a b 1 id=v of=k0", *commits))
    request = GetTransferHistoryRequest(id=id_of("t"))
    told = lived(Layout(1), beginning, lambda caller: caller.ask(request, GetTransferHistoryResponse))
    assert [name_of(one.transfer_id) for one in told.events] == ["t", "k0", "v", "k1"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("read", ["read h", "accounts 9"])
def test_split_account_accepts_payments_once_a_read_shows_it_unfrozen(read: str) -> None:
    async def live(caller: Caller) -> list[str]:
        thaw = AccountUpdate(id=id_of("thaw"), account=id_of("h"), ledger=1, expected_version=2, frozen=False)
        request, home = UpdateAccountsRequest(updates=[thaw]).SerializeToString(), caller.cluster.nodes[0].address
        method = "/postingengine.v1.PostingService/UpdateAccounts"
        await caller.cluster.wire.call("", home, method, request, CALL_S, ())  # as by a router that fell behind it
        return await caller.say(f"{read}\npost b h 5 id=t")

    told, paid = lived(TWO, "split h\nupdate h id=u version=1 frozen", live)
    assert "frozen" not in told and paid == "POSTED"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("split", ["", "split a"])
def test_transfer_list_reversed_amount_excludes_a_reversal_made_during_the_read(split: str) -> None:
    async def live(caller: Caller) -> list[tuple[str, int]]:
        caller.overtake_at(1, "GetTransfers", *[""] * bool(split), "reverse a b 2 id=late of=t")
        page = await caller.ask(ListTransfersRequest(account=id_of("a")), ListTransfersResponse)
        return [(name_of(one.transfer.id), number(one.reversed)) for one in page.transfers]

    assert lived(TWO, f"post a b 9 id=t\nreverse a b 1 id=v of=t\n{split}\nwait 2", live) == [("t", 1), ("v", 0)]


def test_transfer_list_reversed_amount_excludes_over_a_page_of_later_reversals() -> None:
    async def live(caller: Caller) -> list[int]:
        caller.overtake_at(1, "GetTransfers", " ; ".join(f"reverse a b 1 id=late{at} of=t" for at in range(1001)))
        page = await caller.ask(ListTransfersRequest(account=id_of("a")), ListTransfersResponse)
        return [number(one.reversed) for one in page.transfers]

    assert lived(TWO, "post a b 9000 id=t\nreverse a b 1 id=v of=t\nwait 2", live) == [1, 0]
