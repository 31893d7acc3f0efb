"""Tests that a read across groups reflects a single point in time, despite busy accounts and clock skew."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

from engine.rpc.groups.group_client import FROM_SERVER, SNAPSHOT_TIME_KEY
from engine.service import callers
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.history_pb2 import TRANSFER_STEP_EXPIRED, GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.transfer_pb2 import (
    RESERVATION_STATE_OPEN,
    TRANSFER_KIND_COMMIT,
    TRANSFER_KIND_RELEASE,
    TRANSFER_KIND_RESERVE,
)
from postingengine.v1.types_pb2 import Basis
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, cluster
from tests.equality.play import CALL_S, Player, day_ns, id_of, name_of, number, signed

LAYOUT = Layout(3, (("hot", 0), ("a", 0), ("b", 1), ("c", 2)))
BEGINNING = """
account hot
account a
account b
account c
reserve hot a 1000 id=old
split hot
"""
ROUND = """
post b hot 100 id=in#
reserve hot c 70 id=h#
commit hot c 10 id=k# of=h# flags=KEEP_REST
commit hot c 20 id=c# of=h#
reserve a hot 9 id=r#
release a hot id=f# of=r#
reverse b hot 3 id=v# of=in#
post hot b 5 id=x# + reserve c hot 8 id=y# + reserve a b 6 id=z#
commit a b 2 id=p# of=z#
release c hot id=q# of=y#
commit hot a 1 id=o# of=old flags=KEEP_REST
"""
EXPIRING = "reserve hot b 4 id=e timeout=1 + reserve c a 11 id=e2 timeout=1\nreserve hot c 13 id=e3 timeout=1"
EXPIRING_SIDES = {
    "hot": [("e", 0, 2), ("e3", 2, 2)],
    "a": [("e2", 0, 3)],
    "b": [("e", 1, 3)],
    "c": [("e2", 2, 2), ("e3", 2, 3)],
}
"""Each account's part in `EXPIRING`: the reservation, the group that books the side, and the `sums_of` index."""
POOR = "account poor limit=debits\nsplit poor\npost b poor 1000 id=fill\n"
NAMES = ("a", "b", "c", "hot")
LATE_S = 0.05


async def say(player: Player, text: str) -> list[str]:
    return await player.play_on(read_lines(text))


def while_busy(
    read: Callable[[Player], Awaitable[None]], lines: str = ROUND, skew_s: float = 0.0, beginning: str = ""
) -> None:
    """Read while somebody pays without pause; what the reader asks of group 1 gets there late."""
    with cluster(1, LAYOUT) as one:
        player, call = Player(one), one.wire.call
        one.nodes[2].skew_s = skew_s

        async def late(caller: str, address: str, method: str, *rest: Any) -> bytes:
            if caller == "other" and address == one.nodes[1].address:
                await asyncio.sleep(LATE_S)
            return await call(caller, address, method, *rest)

        async def pay() -> None:
            for turn in count():
                answers = await say(player, lines.replace("#", str(turn)))
                assert all(told.startswith(("POSTED", "ACCOUNT_CREATED")) for told in answers)

        async def live() -> None:
            await player.play(read_lines(f"{BEGINNING}{beginning}{EXPIRING}\nwait 0.7"))
            one.wire.call = late  # type: ignore[assignment]
            paying = asyncio.create_task(pay())
            await asyncio.sleep(LATE_S)
            await read(player)
            assert not paying.done()
            paying.cancel()

        one.loop.run_until_complete(live())
        assert not one.raised


async def ask(player: Player, rpc: str, request: Any, kind: Any) -> Any:
    return await player.cluster.call(rpc, request, kind, CALL_S, "other")


def sums_of(balances: Any) -> list[int]:
    names = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")
    return [number(getattr(balances, name)) for name in names]


async def had(player: Player, name: str, moment_ns: int) -> list[int]:
    """What the read models of all groups say, which add up from the first day on."""
    request = GetBalanceAtRequest(account=id_of(name), time=moment_ns, with_reserved=True).SerializeToString()
    nodes = player.cluster.nodes if name == "hot" else [player.cluster.nodes[dict(LAYOUT.homes)[name]]]
    method, call = "/postingengine.v1.PostingService/GetBalanceAt", player.cluster.wire.call
    arguments = method, request, CALL_S, (FROM_SERVER,)
    responses = [GetBalanceAtResponse.FromString(await call("", node.address, *arguments)) for node in nodes]
    return [sum(column) for column in zip(*(sums_of(item.balance) for item in responses), strict=True)]


async def expected_snapshot(player: Player, name: str, moment_ns: int) -> list[int]:
    """Return the sums of the read models, without the reservations whose deadline had passed at `moment_ns`.

    A snapshot ends a reservation at its deadline, but a group's read models end it when that group logs the expiry.
    """
    sums = await had(player, name, moment_ns)
    for reservation, group, index in EXPIRING_SIDES[name]:
        request = GetTransferHistoryRequest(id=id_of(reservation))
        history = await player.cluster.call("GetTransferHistory", request, GetTransferHistoryResponse, CALL_S)
        deadline_ns = history.transfer.timestamp + history.transfer.transfer.timeout_s * 10**9
        expiries = [event for event in history.events if (event.step, event.group) == (TRANSFER_STEP_EXPIRED, group)]
        if deadline_ns <= moment_ns and all(expiry.timestamp > moment_ns for expiry in expiries):
            sums[index] -= number(history.transfer.moved)
    return sums


@pytest.mark.long
@pytest.mark.parametrize("skew_s", [0.0, pytest.param(-0.04, marks=pytest.mark.long)])
def test_busy_split_account_returns_a_point_in_time_balance(skew_s: float) -> None:
    async def read(player: Player) -> None:
        for _ in range(3):
            before = await had(player, "hot", 1 << 62)
            told = await ask(player, "GetAccounts", GetAccountsRequest(ids=[id_of("hot")]), GetAccountsResponse)
            assert player._fault(told.accounts[0]) == ""
            sums = sums_of(balances := told.accounts[0].state.balances)
            assert sums == await expected_snapshot(player, "hot", told.accounts[0].read_at.as_of)
            assert sums[0] >= before[0] and sums[1] >= before[1]
            assert signed(balances.available) == signed(balances.balance) - sums[2] == sums[1] - sums[0] - sums[2]

    while_busy(read, skew_s=skew_s)


@pytest.mark.long
@pytest.mark.parametrize("codes", [pytest.param([], marks=pytest.mark.long), [0, 1]], ids=["all", "none that is split"])
def test_page_of_accounts_is_a_consistent_snapshot(codes: list[int]) -> None:
    async def read(player: Player) -> None:
        for _ in range(3):
            page = await ask(player, "ListAccounts", ListAccountsRequest(codes=codes), ListAccountsResponse)
            assert len(page.accounts) == (2 if codes else 4) and not any(map(player._fault, page.accounts))
            moment_ns = page.accounts[0].read_at.as_of
            for one in page.accounts:
                expected = await expected_snapshot(player, name_of(one.state.account.id), moment_ns)
                assert sums_of(one.state.balances) == expected

    while_busy(read)


@pytest.mark.long
def test_busy_split_account_returns_a_consistent_value_date_balance() -> None:
    async def read(player: Player) -> None:
        for _ in range(2):
            request = GetBalanceAtRequest(account=id_of("hot"), basis=Basis.BASIS_VALUE, time=day_ns(-1))
            told = await ask(player, "GetBalanceAt", request, GetBalanceAtResponse)
            assert signed(told.balance.balance) in (0, 100)
            lines = ListEntriesRequest(account=id_of("hot"), basis=Basis.BASIS_VALUE, from_time=day_ns(-1))
            page = await ask(player, "ListEntries", lines, ListEntriesResponse)
            assert signed(page.entries[-1].running_balance) - len(page.entries) in (0, 100)
        assert number(told.balance.debits_posted) > 100

    while_busy(read, "post b hot 100 id=i# day=-2\npost hot a 100 id=o# day=-2\npost a hot 1 id=n#")


@pytest.mark.long
def test_snapshot_balances_at_past_times_match_the_historical_balance_query() -> None:
    async def live(player: Player) -> None:
        nodes, call, moments = player.cluster.nodes, player.cluster.wire.call, list[int]()
        limited = BEGINNING.replace("account hot", "account hot limit=debits overdraft=1100")
        await player.play(read_lines(limited))
        for line in f"{EXPIRING}{ROUND.replace('#', '')}reserve hot a 2 id=e4 timeout=1\nwait 3".splitlines():
            moments.append(player.cluster.now_ns())
            assert all(told.startswith("POSTED") for told in await say(player, line) if told)
        request = GetAccountsRequest(ids=[id_of(name) for name in NAMES]).SerializeToString()
        for moment_ns in moments:
            said = (
                "/postingengine.v1.PostingService/GetAccounts",
                request,
                CALL_S,
                ((SNAPSHOT_TIME_KEY, str(moment_ns)), FROM_SERVER),
            )
            told = [GetAccountsResponse.FromString(await call("", one.address, *said)) for one in nodes]
            for name, own in zip(NAMES, zip(*(one.accounts for one in told), strict=True), strict=True):
                sums = [sum(column) for column in zip(*(sums_of(one.state.balances) for one in own), strict=True)]
                assert sums == await had(player, name, moment_ns), (name, moments.index(moment_ns))

    with cluster(1, LAYOUT) as one:
        one.loop.run_until_complete(live(Player(one)))


def test_idle_split_account_read_does_not_wait_for_a_lagging_clock() -> None:
    with cluster(1, LAYOUT) as one:
        one.nodes[2].skew_s = -5.0
        told = one.loop.run_until_complete(Player(one).play(read_lines(f"{BEGINNING}post b hot 7 id=t\nread hot")))
    assert told[-1] == "posted 0/7, reserved 1000/0"


@pytest.mark.long
def test_idle_split_account_is_readable_from_groups_without_snapshot_support(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(callers, "SNAPSHOT_TIME_KEY", "unknown")
    with cluster(1, LAYOUT) as one:
        told = one.loop.run_until_complete(Player(one).play(read_lines(f"{BEGINNING}post b hot 7 id=t\nread hot")))
    assert told[-1] == "posted 0/7, reserved 1000/0"


@pytest.mark.long
def test_account_read_across_groups_is_a_consistent_snapshot() -> None:
    async def read(player: Player) -> None:
        for _ in range(3):
            told = await ask(player, "GetAccounts", GetAccountsRequest(ids=map(id_of, "abc")), GetAccountsResponse)
            assert sum(signed(one.state.balances.balance) for one in told.accounts) == 0

    while_busy(read, "post a b 1 id=t#\npost b c 2 id=u#")


def test_chunked_account_read_in_one_group_is_a_consistent_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(player: Player) -> None:
        request, node = GetAccountsRequest(ids=[id_of("a")] * 40), player.cluster.nodes[0].address
        said = "/postingengine.v1.PostingService/GetAccounts", request.SerializeToString(), CALL_S, ()
        told = GetAccountsResponse.FromString(await player.cluster.wire.call("", node, *said))
        assert len(told.accounts) == 40 and all(one == told.accounts[0] for one in told.accounts)

    monkeypatch.setattr("engine.service.reading.accounts.IDS_PER_JOB_MAX", 3)
    while_busy(read, "post a hot 1 id=t#")


@pytest.mark.long
def test_buckets_of_a_busy_split_account_add_up_to_its_total() -> None:
    async def read(player: Player) -> None:
        for _ in range(2):
            request = GetAccountsRequest(ids=[id_of("poor")], with_buckets=True)
            (told,) = (await ask(player, "GetAccounts", request, GetAccountsResponse)).accounts
            assert player._fault(told) == ""
            has = [signed(one.balances.available) for one in told.buckets]
            assert len(has) == 3 and min(has) >= 0 and sum(has) == signed(told.state.balances.available)
            assert any(signed(one.moved_in) for one in told.buckets)

    while_busy(read, "post poor a 900 id=d#\npost b poor 900 id=back#", beginning=POOR)


@pytest.mark.long
def test_listed_balances_sum_to_zero_while_new_accounts_are_being_funded() -> None:
    async def read(player: Player) -> None:
        for _ in range(2):
            page = await ask(player, "ListAccounts", ListAccountsRequest(), ListAccountsResponse)
            assert sum(signed(one.state.balances.balance) for one in page.accounts) == 0

    while_busy(read, "account new#\npost c new# 7 id=t#")


@pytest.mark.long
def test_velocity_limit_usage_and_balances_come_from_the_same_snapshot() -> None:
    async def read(player: Player) -> None:
        for _ in range(4):
            request = GetAccountsRequest(ids=map(id_of, ("thrifty", "b")))
            has = (await ask(player, "GetAccounts", request, GetAccountsResponse)).accounts[0].state.balances
            debits, credits, held, _ = sums_of(has)
            allowance = has.debit_allowance
            assert number(allowance.spent_today) == number(allowance.spent_this_month) == debits + held - credits

    lines = """post thrifty a 30 id=t# + post thrifty c 20 id=u#
    reserve thrifty c 9 id=h#
    commit thrifty c 2 id=k# of=h#
    reverse thrifty c 1 id=v# of=k#
    reserve thrifty a 7 id=r#
    release thrifty a id=f# of=r#
    reverse thrifty a 3 id=w# of=t#"""
    while_busy(read, lines, beginning="account thrifty most=-/100000/-\n")


@pytest.mark.long
@pytest.mark.parametrize("found_by", ["reference", "account"])
def test_listed_transfer_states_reflect_only_dependent_transfers_in_the_page(found_by: str) -> None:
    async def read(player: Player) -> None:
        request = ListTransfersRequest(**{found_by: id_of("r" if found_by == "reference" else "a")})
        for _ in range(3):
            page = (await ask(player, "ListTransfers", request, ListTransfersResponse)).transfers
            for one in page:
                followers = [other for other in page if other.transfer.followed == one.transfer.id]
                moved = sum(number(other.moved) for other in followers if other.transfer.kind != TRANSFER_KIND_RELEASE)
                if one.transfer.kind == TRANSFER_KIND_RESERVE and not one.transfer.timeout_s:
                    is_open = all(
                        other.transfer.kind == TRANSFER_KIND_COMMIT and other.transfer.flags for other in followers
                    )
                    assert (one.reservation_state == RESERVATION_STATE_OPEN) == is_open
                    assert (number(one.committed), number(one.remaining)) == (
                        moved,
                        (number(one.moved) - moved) * is_open,
                    )
                else:
                    assert number(one.reversed) == moved

    lines = """reserve a b 9 id=h# ref=r
    commit a b 1 id=j# of=h# ref=r flags=KEEP_REST
    commit a b 2 id=k# of=h# ref=r
    reverse a b 1 id=v# of=k# ref=r
    reserve a b 7 id=r# ref=r
    release a b id=f# of=r# ref=r"""
    while_busy(read, lines)
