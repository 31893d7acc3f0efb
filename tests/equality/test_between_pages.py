"""Answers stay true, and come, where a router has not heard what changed, or groups are slow or away."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from engine.rpc.faults import fault_of
from postingengine.amounts import uint128
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    GetAccountsRequest,
    GetAccountsResponse,
    GetTransfersRequest,
    ListEntriesRequest,
    ListEntriesResponse,
    UpdateAccountsRequest,
    UpdateAccountsResponse,
)
from postingengine.v1.transfer_pb2 import CHAIN_STATE_REFUSED, RESERVATION_STATE_RELEASED, TRANSFER_KIND_RESERVE
from postingengine.v1.types_pb2 import Basis
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout, cluster
from tests.equality.play import CALL_S, Player, day_ns, id_of, name_of, outcome_of, signed

ALONE = Layout(1, (("h", 0), ("stays", 0), ("a", 0)), grows=(0,))
TWO = Layout(2, (("h", 0), ("stays", 0), ("a", 0), ("b", 1)), grows=(0,))
"""When the group comes, "h" goes there."""
ACCOUNTS = "account h\naccount stays\naccount a\naccount b\n"


class Caller(Player):
    """Says lines through one router, and asks the other one, which has not heard of them."""

    async def say(self, text: str) -> list[str]:
        return await self.play_on(read_lines(text))

    async def ask(self, request: Any, kind: Any, router: str = OTHER_ROUTER) -> Any:
        return await self.cluster.call(type(request).__name__.removesuffix("Request"), request, kind, CALL_S, router)

    async def pages(self, request: Any, kind: Any, then: str) -> list[Any]:
        """All pages of one entry; behind the first one more is said."""
        request.page_size = 1
        found = [await self.ask(request, kind, ROUTER)]
        await self.say(then)
        while found[-1].next_page_token and len(found) < 20:
            request.page_token = found[-1].next_page_token
            found.append(await self.ask(request, kind, ROUTER))
        return found

    def overtake(self, rpc: str, lines: str, router: str = OTHER_ROUTER) -> None:
        """Say something while a router's next such call is on its way."""
        call = self.cluster.wire.call

        async def overtaken(sender: str, address: str, method: str, *rest: Any) -> bytes:
            if sender == router and method.endswith(f"/{rpc}"):
                self.cluster.wire.call = call  # type: ignore[method-assign]
                await asyncio.create_task(self.say(lines))
            return await call(sender, address, method, *rest)

        self.cluster.wire.call = overtaken  # type: ignore[assignment]

    async def update(self, *names: str, **fields: Any) -> list[str]:
        """Update accounts in one call."""
        updates = [
            AccountUpdate(id=id_of(f"u{name}"), account=id_of(name), ledger=1, expected_version=1, **fields)
            for name in names
        ]
        told = await self.ask(UpdateAccountsRequest(updates=updates), UpdateAccountsResponse)
        return [outcome_of(one) for one in told.results]


def lived(layout: Layout, beginning: str, live: Callable[[Caller], Awaitable[Any]]) -> Any:
    with cluster(1, layout) as one:
        caller = Caller(one)
        one.loop.run_until_complete(caller.play(read_lines(ACCOUNTS + beginning)))
        return one.loop.run_until_complete(live(caller))


def test_a_router_learns_of_a_new_group_though_all_groups_are_slow() -> None:
    beginning = "post a h 5 id=t\ngrow 0\nslow 0 by=1.4\nslow 1 by=1.4\nslow 2 by=1.4"
    assert lived(TWO, beginning, lambda caller: caller.say("read h")) == ["posted 0/5"]


def test_who_used_up_the_time_is_named() -> None:
    request = GetAccountsRequest(ids=[id_of("h"), id_of("b")])
    told = lived(TWO, "split h\nslow 0 by=0.3\naway 1", lambda caller: caller.ask(request, GetAccountsResponse))
    assert [getattr(fault_of(one.fault), "group", None) for one in told.accounts] == [1, 1]


def test_who_takes_a_part_of_the_accounts_does_not_wait_for_a_bucket_that_is_away() -> None:
    async def live(caller: Caller) -> None:
        began_s = caller.cluster.loop.time()
        page = await caller.ask(ListAccountsRequest(return_partial_success=True), ListAccountsResponse)
        assert caller.cluster.loop.time() - began_s < CALL_S * 0.8, "in virtual time"
        assert (page.missing, [one.HasField("fault") for one in page.accounts]) == ([1], [True, False, False])

    lived(TWO, "split h\naway 1", live)


def test_a_statement_has_what_was_paid_in_a_group_that_the_router_has_not_heard_of() -> None:
    request = ListEntriesRequest(account=id_of("stays"))
    beginning = "grow 0\nsplit stays\npost h stays 5 id=t"
    told = lived(ALONE, beginning, lambda caller: caller.ask(request, ListEntriesResponse))
    assert [name_of(one.transfer_id) for one in told.entries] == ["t"]


def test_a_statement_is_whole_though_its_account_is_split_while_it_is_asked_for() -> None:
    async def live(caller: Caller) -> list[int]:
        caller.overtake("ListEntries", "split h\npost b h 100 id=in\npost h a 100 id=out")
        told = await caller.ask(ListEntriesRequest(account=id_of("h")), ListEntriesResponse)
        return [signed(one.running_balance) for one in told.entries]

    assert lived(TWO, "", live) == [100, 0]


def test_what_is_open_is_listed_in_a_group_that_the_router_has_not_heard_of() -> None:
    async def live(caller: Caller) -> set[str]:
        page = await caller.ask(ListOpenRequest(), ListOpenResponse)
        assert page.next_page_token
        page = await caller.ask(ListOpenRequest(page_token=page.next_page_token), ListOpenResponse)
        return {name_of(one.id) for one in page.reservations}

    assert lived(ALONE, "grow 0\nreserve a h 5 id=t", live) == {"t"}


def test_a_page_token_is_good_at_a_router_that_has_not_heard_of_its_group() -> None:
    async def live(caller: Caller) -> set[str]:
        page = await caller.ask(ListOpenRequest(), ListOpenResponse, ROUTER)
        page = await caller.ask(ListOpenRequest(page_token=page.next_page_token), ListOpenResponse)
        return {name_of(one.id) for one in page.reservations}

    assert lived(ALONE, "grow 0\nreserve a h 5 id=t", live) == {"t"}


def test_a_list_does_not_begin_anew_where_the_rest_of_it_has_ended() -> None:
    request = ListTransfersRequest(account=id_of("h"), open_holds=True)
    then = "release h a id=r of=t2\nsplit h\nreserve h b 1 id=t3\nreserve h b 1 id=t4"
    beginning = "reserve h a 1 id=t1\nreserve h a 1 id=t2"
    pages = lived(TWO, beginning, lambda caller: caller.pages(request, ListTransfersResponse, then))
    assert [name_of(one.transfer.id) for page in pages for one in page.transfers] == ["t1", "t3", "t4"]


def test_a_statement_by_value_date_tells_no_line_twice_though_a_clock_is_behind() -> None:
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


def test_a_list_does_not_call_a_hold_open_by_the_word_of_a_replica_that_is_behind() -> None:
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
def test_a_split_accounts_statement_has_no_balance_of_what_came_with_a_new_group(basis: Any) -> None:
    request = ListEntriesRequest(account=id_of("stays"), basis=basis, from_time=day_ns(-1))
    beginning = "split stays\npost a stays 1 id=t1\npost b stays 2 id=t2\npost a stays 4 id=t3"
    then = "grow 0\npost h stays 100 id=late day=-2"
    pages = lived(TWO, beginning, lambda caller: caller.pages(request, ListEntriesResponse, then))
    assert [signed(one.running_balance) for page in pages for one in page.entries] == [1, 3, 7]


def test_a_list_is_whole_though_its_account_is_split_while_it_is_asked_for() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake("ListTransfers", "split h\npost b h 100 id=in\npost h a 100 id=out")
        told = await caller.ask(ListTransfersRequest(account=id_of("h")), ListTransfersResponse)
        return [name_of(one.transfer.id) for one in told.transfers]

    assert lived(TWO, "", live) == ["in", "out"]


@pytest.mark.parametrize("step", [1, -1], ids=["oldest first", "newest first"])
def test_a_list_goes_on_behind_a_page_that_has_nothing_but_what_was_sent(step: int) -> None:
    request = ListTransfersRequest(account=id_of("a"), amount_min=uint128(5), newest_first=step < 0)
    beginning = "reserve a b 1 id=hold\npost a b 5 id=t1\nrelease a b id=small of=hold\npost a b 6 id=t2"
    pages = lived(TWO, beginning, lambda caller: caller.pages(request, ListTransfersResponse, ""))
    assert [name_of(one.transfer.id) for page in pages for one in page.transfers] == ["t1", "t2"][::step]
    assert not pages[-1].next_page_token


def test_a_split_account_is_found_by_its_name_once_though_a_group_was_added() -> None:
    async def live(caller: Caller) -> list[str]:
        await caller.play([])
        accounts = [Account(id=id_of(name), ledger=1, name=f"of {name}") for name in ("h", "stays")]
        await caller.ask(CreateAccountsRequest(accounts=accounts), CreateAccountsResponse)
        await caller.say("split stays\ngrow 0\nsplit h")
        told = await caller.ask(ListAccountsRequest(name="of *"), ListAccountsResponse)
        return [name_of(one.state.account.id) for one in told.accounts]

    with cluster(1, TWO) as one:
        assert one.loop.run_until_complete(live(Caller(one))) == ["stays", "h"]


@pytest.mark.parametrize("closed", [False, True])
def test_an_update_whose_group_is_away_fails_alone(closed: bool) -> None:
    told = lived(TWO, "away 1", lambda caller: caller.update("a", "b", closed=closed))
    assert told[0] == "ACCOUNT_UPDATED" and told[1].startswith("no answer")


def test_an_account_is_not_closed_with_money_that_came_behind_a_split() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake("UpdateAccounts", "split h\npost b h 100 id=in")
        return await caller.update("h", closed=True) + await caller.say("read h")

    assert lived(TWO, "", live) == ["no answer: ACCOUNT_NOT_FROZEN", "posted 0/100"]


def test_a_freeze_holds_in_all_buckets_though_a_split_had_begun() -> None:
    async def live(caller: Caller) -> list[str]:
        caller.overtake("MakeBuckets", "update h id=u version=1 frozen")
        await caller.say("split h by=other")
        return await caller.say("split a\npost b h 1 id=in")

    assert lived(TWO, "", live)[-1] == "CREDIT_ACCOUNT_FROZEN"


def test_a_split_is_answered_though_a_group_uses_up_the_time() -> None:
    layout = Layout(3, (("h", 0), ("b", 1)))
    assert lived(layout, "slow 0 by=0.6\naway 2", lambda caller: caller.say("split b")) == [""]


def test_an_account_has_as_much_available_once_it_is_split() -> None:
    request = GetAccountsRequest(ids=[id_of("h")])
    beginning = "update h id=u version=1 overdraft=5\nsplit h"
    told = lived(TWO, beginning, lambda caller: caller.ask(request, GetAccountsResponse))
    assert signed(told.accounts[0].state.balances.available) == 5


def test_what_is_open_is_not_called_posted_because_another_transfer_has_its_id() -> None:
    async def live(caller: Caller) -> list[int]:
        coordinator = caller.cluster.nodes[1].address
        caller.cluster.wire.cut |= {(OTHER_ROUTER, coordinator), (caller.cluster.nodes[2].process.name, coordinator)}
        await caller._timed(read_lines("post stays b 7 id=t")[0].act, OTHER_ROUTER)
        told = await caller.ask(ListOpenRequest(groups=[2], return_partial_success=True), ListOpenResponse, ROUTER)
        return [one.state for one in told.chains]

    layout = Layout(3, (("a", 0), ("b", 1), ("stays", 2)))
    assert lived(layout, "post a b 5 id=t", live) == [CHAIN_STATE_REFUSED]


def test_a_new_group_tells_its_bucket() -> None:
    request = GetAccountsRequest(ids=[id_of("stays")], with_buckets=True)
    told = lived(
        TWO, "split stays\npost b stays 5 id=t\ngrow 0", lambda caller: caller.ask(request, GetAccountsResponse)
    )
    assert [(one.group, signed(one.balances.balance)) for one in told.accounts[0].buckets] == [(0, 0), (1, 5), (2, 0)]
