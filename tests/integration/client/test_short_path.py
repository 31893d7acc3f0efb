"""Tests that single posts get the same results on the short path, on the general path and on a mixture of both."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from engine import short_path
from engine.rpc.streams import _Stream
from engine.service.pipeline.leader import Pipeline
from engine.storage.ids.index import IdempotencyIndex
from postingengine import Account, AccountFlag, AsyncClient, Client, Limits, NotAllowed, Outcome, new_id
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from tests.support.clusters.running_cluster import GROUPS, routing, running, two_groups
from tests.support.clusters.running_node import running_node
from tests.support.ports import free_address
from tests.support.security.secure_cluster import secured, shop

WAIT_S_MAX = 60.0


@pytest.fixture
def short_steps(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count how many transfers the short path has served and applied."""
    counts = Counter[str]()

    def count_calls(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            counts[name] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)

    count_calls(Pipeline, "wake_for")
    count_calls(IdempotencyIndex, "add_hashed")
    return counts


@pytest.mark.long
@pytest.mark.parametrize(
    ("path", "is_secure"), [("short", False), ("short", True), ("general", False), ("mixed", False)]
)
async def test_card_payments_get_the_same_results_with_and_without_the_single_transfer_fast_path(
    tmp_path: Path, short_steps: Counter[str], path: str, is_secure: bool
) -> None:
    switch = {"short": short_path.ALWAYS, "general": short_path.NEVER, "mixed": short_path.RandomSwitch(1)}[path]
    config, credentials, options = two_groups(tmp_path), None, dict[str, Any]()
    if is_secure:
        config = secured(config, tmp_path)
        caller = shop(config)
        credentials, options = caller.credentials, {"ca": caller.ca, "cert": caller.cert, "key": caller.key}
    async with AsyncExitStack() as stack:
        stack.enter_context(short_path.using(switch))
        for group in range(GROUPS):
            await stack.enter_async_context(running_node(config, group=group, credentials=credentials))
        cluster = await stack.enter_async_context(routing(config, credentials))
        client = await stack.enter_async_context(AsyncClient(config.routers[0].grpc, timeout_s=WAIT_S_MAX, **options))
        for group in range(GROUPS):
            await pay_by_card(client, *cluster.accounts(group, 2))
    if path == "short":
        assert min(short_steps["wake_for"], short_steps["add_hashed"]) > 0
    elif path == "general":
        assert not short_steps


@pytest.mark.long
async def test_single_transfer_fast_path_enforces_role_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    replicas = [replace(group.replicas[0], callers=free_address()) for group in config.groups]
    config = replace(config, groups=tuple(replace(group, replicas=(replicas[group.group],)) for group in config.groups))
    caller, name = shop(config), f"spiffe://{config.cluster_id}/client/shop"
    offer, is_taken = _Stream.offer, list[bool]()

    def record_offer(*arguments: Any) -> bool:
        is_taken.append(offer(*arguments))
        return is_taken[-1]

    monkeypatch.setattr(_Stream, "offer", record_offer)
    async with running(config, caller.credentials) as cluster:
        payer, payee = cluster.accounts(0, 2)
        await cluster.node.make_accounts(payer, payee)
        admin, any_ledger, own_ledger, other_ledger = (
            RoleGrant(name=name, role=role, ledger=ledger)
            for role, ledger in (("admin", 0), ("post", 0), ("post", 1), ("post", 2))
        )

        async def change_roles(**change: Any) -> None:
            await cluster.node.admin.ChangeRoles(ChangeRolesRequest(**change), timeout=WAIT_S_MAX)

        await change_roles(grant=[admin, any_ledger, RoleGrant(name=name, role="read")], policy="enforced")
        with Client(config.routers[0].grpc, ca=caller.ca, cert=caller.cert, key=caller.key) as client:
            post, paid = partial(asyncio.to_thread, client.post, payer, payee, 1, ledger=1), 0
            async with asyncio.timeout(WAIT_S_MAX):
                while is_taken[-2:] != [True, True]:
                    paid += (await post()).posted
            await change_roles(grant=[other_ledger], revoke=[any_ledger])
            offers = len(is_taken)
            with pytest.raises(NotAllowed, match="client/shop lacks the role post"):
                await post()
            assert len(is_taken) > offers
            await change_roles(grant=[own_ledger])
            assert (await post()).posted
        assert await cluster.balance(payee) == paid + 1


async def pay_by_card(client: AsyncClient, bank: bytes, card: bytes) -> None:
    limit, top_up_id = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, new_id()
    card_account = Account(id=card, ledger=1, flags=limit, debit_limits=Limits(payment_max=70))
    await client.create_accounts([Account(id=bank, ledger=1), card_account])
    top_up = await client.post(bank, card, 100, ledger=1, id=top_up_id, description="top-up")
    retry = await client.post(bank, card, 100, ledger=1, id=top_up_id, description="top-up")
    too_large = await client.post(card, bank, 71, ledger=1)
    hold = await client.reserve(card, bank, 60, ledger=1)
    refusal = await client.post(card, bank, 50, ledger=1)
    capture = await client.commit(hold.id, card, bank, 40, ledger=1, keep_rest=True)
    rest = await client.commit(hold.id, card, bank, ledger=1)

    assert [result.moved for result in (top_up, retry, hold, refusal, capture, rest)] == [100, 100, 60, 0, 40, 20]
    assert top_up.posted and hold.reserved and capture.posted
    assert (retry.replayed, retry.position) == (True, top_up.position)
    assert too_large.outcome is Outcome.DEBIT_PAYMENT_MAX_EXCEEDED
    assert refusal.outcome is Outcome.INSUFFICIENT_FUNDS
    assert (await client.balance(card)).posted == 40
    assert (await client.transfers([top_up_id]))[0].transfer.description == "top-up"
