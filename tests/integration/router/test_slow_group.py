"""Tests that ordinary requests get correct responses when one of three real groups responds slowly."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from engine.config import ClusterConfig, GroupConfig, ReplicaConfig
from engine.core.bounds import SLOTS
from engine.core.outcomes import Outcome
from engine.rpc.groups import channels
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import event_pb2 as events
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
from postingengine.v1.day_report_pb2 import ReportDayRequest
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_EXPIRED, TransferKind
from tests.support.clusters.running_cluster import Running, routing, two_groups
from tests.support.clusters.running_node import running_node
from tests.support.ports import free_address
from tests.support.servers.stalling_proxy import SilentProxy
from tests.support.service.business_days import SOME_DAY, closed_at

GROUPS, LATE = 3, 2
DELAYS_S = (0.3, 0.8, 1.4)
ROUNDS = 1 + len(DELAYS_S)
USUAL_S = 1.0
"""So long callers wait for a group that is well, at least."""
REFERENCE = b"invoice-00000042"

Ask = Callable[[float], Awaitable[Any]]
"""Asks within some seconds; returns what of the answer is the same each time."""


@asynccontextmanager
async def one_late(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Running, SilentProxy]]:
    """Three groups; routers and nodes reach the last one through a proxy."""
    config = without_links(two_groups(folder))
    (last,) = config.groups[-1].replicas
    third = msgspec.structs.replace(
        last, peer=free_address(), grpc=free_address(), metrics=None, folder=str(folder / "third")
    )
    slots = [(SLOTS * at // GROUPS, SLOTS * (at + 1) // GROUPS - 1) for at in range(GROUPS)]
    replicas = [one.replicas for one in config.groups] + [(third,)]
    groups = tuple(GroupConfig(group=at, replicas=replicas[at], slots=(slots[at],)) for at in range(GROUPS))
    config = msgspec.structs.replace(config, groups=groups)
    open_channel, open_stream = channels.open_channel, channels.open_stream_channel
    async with AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(SilentProxy(third.grpc))
        way = {third.grpc: proxy.address}
        monkeypatch.setattr(channels, "open_channel", lambda to, *more: open_channel(way.get(to, to), *more))
        monkeypatch.setattr(channels, "open_stream_channel", lambda to, *more: open_stream(way.get(to, to), *more))
        for group in range(GROUPS):
            await stack.enter_async_context(running_node(config, group=group))
        yield await stack.enter_async_context(routing(config)), proxy


def without_links(config: ClusterConfig) -> ClusterConfig:
    """The same, all of whose calls go by gRPC."""

    def plain(one: ReplicaConfig) -> ReplicaConfig:
        return msgspec.structs.replace(one, link=None)

    groups = (msgspec.structs.replace(one, replicas=tuple(map(plain, one.replicas))) for one in config.groups)
    return msgspec.structs.replace(config, groups=tuple(groups))


async def questions(cluster: Running) -> dict[str, Ask]:
    """Let something happen in all groups; return what can be asked of it."""
    (here, bank), (shop,), (there, other) = cluster.accounts(0, 2), cluster.accounts(1), cluster.accounts(2, 2)
    await cluster.node.make_accounts(here, bank, shop, there, other, code=7)
    hold = cluster.pay(there, here, 3, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=1)
    kept = cluster.pay(shop, there, 2, kind=TransferKind.TRANSFER_KIND_RESERVE)
    paid = [cluster.pay(one, there, 5, reference=REFERENCE) for one in (here, shop, other)]
    assert await cluster.post(hold, kept, *paid) == [1] * 5
    await cluster.node.admin.SplitAccount(admin.SplitAccountRequest(account=bank, buckets=GROUPS))
    assert await cluster.post(*(cluster.pay(one, bank, 4) for one in (here, shop, there))) == [1] * 3
    purses, (payee,) = cluster.accounts(0, 2 + ROUNDS)[2:], cluster.accounts(1, 2)[1:]
    (poor,) = cluster.accounts(1, 3)[2:]
    await cluster.node.make_accounts(payee)
    await cluster.node.make_accounts(poor, *purses, flags=[ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
    for purse in (poor, *purses):
        await cluster.node.admin.SplitAccount(admin.SplitAccountRequest(account=purse, buckets=GROUPS))
        funds = (cluster.pay(one, purse, amount) for one, amount in ((here, 10), (shop, 10), (other, 1000)))
        assert await cluster.post(*funds) == [1] * 3
    cut_ns = time.time_ns()
    for group in range(GROUPS):
        while await closed_at(cluster, group, cut_ns) != cut_ns:
            await asyncio.sleep(0.01)
    await asyncio.sleep(2.0)  # the first hold has expired

    def of(service: Any, rpc: str, request: Any, told: Callable[[Any], Any]) -> Ask:
        async def ask(timeout_s: float) -> Any:
            return told(await getattr(service, rpc)(request, timeout=timeout_s))

        return ask

    async def pay(payer: bytes, amount: int, timeout_s: float) -> int:
        """Out of 1,020, of which the late group has 1,000."""
        (result,) = await cluster.node.post(cluster.pay(payer, payee, amount), timeout=timeout_s)
        return int(result.outcome)

    async def follow(timeout_s: float) -> list[int]:
        """The groups whose first events came, once the name was taken."""
        take = events.KeepPlaceRequest(subscription="books", action=events.SUBSCRIPTION_ACTION_TAKE, instance=REFERENCE)
        await api.KeepPlace(take, timeout=timeout_s)
        call, groups = api.Subscribe(events.SubscribeRequest(from_time=0), timeout=timeout_s), set[int]()
        while len(groups) < GROUPS:
            answer = await call.read()
            groups |= {answer.group} if answer.packed else set()
        call.cancel()
        return sorted(groups)

    def listed(transfers: Any) -> Any:
        return [(one.transfer.id, one.outcome, one.reservation_state) for one in transfers]

    def found(answer: Any) -> Any:
        return listed(answer.transfers)

    def balances(answer: Any) -> Any:
        return [(one.state.account.id, one.state.balances) for one in answer.accounts if one.state.account.code == 7]

    api, ask_admin, day = cluster.node.posting, cluster.node.admin, str(SOME_DAY)
    sums = SumEntriesRequest(date=day, ledger=1, code=7, first_date="2025-12-01", groups=[LATE])
    return {
        "balance": of(api, "GetAccounts", posting.GetAccountsRequest(ids=[there, here]), balances),
        "statement": of(api, "ListEntries", posting.ListEntriesRequest(account=there), lambda one: list(one.entries)),
        "transfer": of(
            api,
            "GetTransfers",
            posting.GetTransfersRequest(ids=[paid[0].id, hold.id]),
            lambda one: listed([each.stored for each in one.transfers]),
        ),
        "find": of(api, "ListTransfers", ListTransfersRequest(reference=REFERENCE), found),
        "list": of(api, "ListTransfers", ListTransfersRequest(account=here), found),
        "open": of(
            ask_admin, "ListOpen", admin.ListOpenRequest(groups=[LATE]), lambda one: [it.id for it in one.reservations]
        ),
        "history": of(
            api,
            "GetTransferHistory",
            GetTransferHistoryRequest(id=hold.id),
            lambda one: (one.transfer.reservation_state, len(one.events), list(one.missing)),
        ),
        "sums": of(ask_admin, "SumEntries", sums, lambda one: list(one.dated)),
        "day": of(
            ask_admin, "ReportDay", ReportDayRequest(date=day), lambda one: [list(it.lines) for it in one.groups]
        ),
        "accounts": of(api, "ListAccounts", ListAccountsRequest(), balances),
        "split": of(api, "GetAccounts", posting.GetAccountsRequest(ids=[bank]), balances),
        "subscription": follow,
        "payment": lambda timeout_s: pay(purses.pop(), 500, timeout_s),
        "refusal": partial(pay, poor, 1021),
    }


@pytest.mark.long
async def test_requests_succeed_with_a_timeout_of_three_times_the_group_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with one_late(tmp_path, monkeypatch) as (cluster, proxy):
        asked = await questions(cluster)
        right = {name: await ask(60.0) for name, ask in asked.items()}
        assert right["balance"] and right["find"] and right["sums"] and right["open"] and right["day"]
        assert (right["payment"], right["refusal"]) == (Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS)
        assert RESERVATION_STATE_EXPIRED in [state for _, _, state in right["list"]]

        async def timed(ask: Ask, late_s: float) -> tuple[Any, float]:
            began_s = time.monotonic()
            try:
                return await ask(3 * (USUAL_S + late_s)), time.monotonic() - began_s
            except Exception as error:  # told below, with all others
                return error, time.monotonic() - began_s

        wrong = list[str]()
        for proxy.late_s in DELAYS_S:
            found = await asyncio.gather(*(timed(one, proxy.late_s) for one in asked.values()))
            for name, (answer, took_s) in zip(asked, found, strict=True):
                print(f"{proxy.late_s} s late: {name} after {took_s:.1f} s")
                if answer != right[name]:
                    wrong.append(f"{name}, {proxy.late_s} s late, after {took_s:.1f} s: {answer}, not {right[name]}")
        proxy.late_s = 0.0
        assert not wrong, "\n".join(wrong)
