"""Tests that an account update keeps the freeze and the overdraft limit that it omits, also in retries and races."""

from typing import Any

import pytest

from engine.core.outcomes import Outcome
from engine.rpc.faults import fault_from_status
from engine.service.api import account_updates
from postingengine.common.account_settings import OVERDRAFT_UNCHANGED
from postingengine.common.amounts import uint128, unsigned
from postingengine.v1.account_pb2 import AccountFlag, AccountUpdate
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, UpdateAccountsRequest
from tests.equality.cluster import Layout
from tests.equality.play import Player, id_of
from tests.equality.reports import call, run

WALLET = "account w limit=debits overdraft=50"
FROZEN_WALLET = f"{WALLET}\nupdate w id=freeze version=1 overdraft=50 frozen"
UPDATED, DIFFERS = "ACCOUNT_UPDATED", "ACCOUNT_VERSION_DIFFERS"


def build_update(id: str, version: int, **fields: Any) -> AccountUpdate:
    return AccountUpdate(id=id_of(id), account=id_of("w"), ledger=1, expected_version=version, **fields)


async def send(player: Player, *updates: AccountUpdate) -> list[str]:
    """Return each update's outcome, with a star if it is replayed, or the field that its fault names."""
    return [
        Outcome(result.outcome).name + "*" * result.replayed
        if result.outcome
        else fault_from_status(result.fault).field
        for result in (await call(player, UpdateAccountsRequest(updates=updates))).results
    ]


async def read_settings(player: Player) -> tuple[bool, int]:
    account = (await call(player, GetAccountsRequest(ids=[id_of("w")]))).accounts[0].state.account
    return AccountFlag.ACCOUNT_FLAG_FROZEN in account.flags, unsigned(account.overdraft_limit)


@pytest.mark.parametrize(("groups", "change"), [(1, ""), (2, "split w")])
def test_each_update_of_a_request_keeps_what_it_omits_and_a_late_retry_is_replayed(groups: int, change: str) -> None:
    steps = [
        ({"frozen": True}, (True, 50)),
        ({"name": "Ann"}, (True, 50)),
        ({"overdraft_limit": uint128(OVERDRAFT_UNCHANGED), "new_overdraft_limit": uint128(70)}, (True, 70)),
        ({"frozen": False}, (False, 70)),
        ({"overdraft_limit": uint128(0)}, (False, 0)),
    ]
    updates = [build_update(f"u{version}", version, **fields) for version, (fields, _) in enumerate(steps, 1)]

    async def test(player: Player) -> None:
        assert await send(player, *updates[:2]) == [UPDATED] * 2
        assert await read_settings(player) == steps[1][1]
        for update, (_, expected) in zip(updates[2:], steps[2:], strict=True):
            assert await send(player, update) == [UPDATED]
            assert await read_settings(player) == expected
        assert await send(player, *updates) == [f"{UPDATED}*"] * len(updates)
        assert await send(player, build_update("u1", 1, frozen=False)) == ["ID_REUSED_WITH_DIFFERENT_FLAGS"]

    run(Layout(groups), f"{WALLET}\n{change}", test)


@pytest.mark.parametrize("version", [1, 2])
def test_a_freeze_that_overtakes_a_rename_is_not_undone(monkeypatch: pytest.MonkeyPatch, version: int) -> None:
    post_commands, rename = account_updates.post_commands, build_update("rename", version, name="Ann")

    async def test(player: Player) -> None:
        async def freeze_first(*arguments: Any) -> Any:
            monkeypatch.setattr(account_updates, "post_commands", post_commands)
            assert await send(player, build_update("freeze", 1, frozen=True)) == [UPDATED]
            return await post_commands(*arguments)

        monkeypatch.setattr(account_updates, "post_commands", freeze_first)
        assert await send(player, rename) + await send(player, rename) == [DIFFERS, f"{DIFFERS}*"]
        assert await read_settings(player) == (True, 50)

    run(Layout(1), WALLET, test)


@pytest.mark.parametrize(("fields", "overdraft"), [({}, 50), ({"overdraft_limit": uint128(70)}, 70)])
def test_an_update_that_omits_frozen_keeps_the_account_frozen(fields: Any, overdraft: int) -> None:
    async def test(player: Player) -> None:
        assert await send(player, build_update("u", 2, **fields)) == [UPDATED]
        assert await read_settings(player) == (True, overdraft)

    run(Layout(1), FROZEN_WALLET, test)


def test_an_update_with_two_overdraft_limits_is_rejected_and_leaves_its_id_unused() -> None:
    async def test(player: Player) -> None:
        update = build_update("u", 2, overdraft_limit=uint128(50), new_overdraft_limit=uint128(70))
        assert await send(player, update) == ["new_overdraft_limit"]
        assert await read_settings(player) == (True, 50)
        assert await send(player, build_update("u", 2, frozen=False)) == [UPDATED]
        assert await read_settings(player) == (False, 50)

    run(Layout(1), FROZEN_WALLET, test)
