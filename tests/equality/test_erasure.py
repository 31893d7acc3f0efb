"""Tests retries, shared texts and lost keys around erasure, on simulated clusters."""

import shutil

import pytest

from engine.core.outcomes import Outcome
from engine.storage.erasure.key_file import RECOVERED_FILE, KeyFile
from engine.storage.erasure.key_ring import KEYS_FILE
from operations.common.cluster_warnings import list_warnings
from postingengine.common.amounts import uint128
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.history_pb2 import ListAccountChangesRequest
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    GetAccountsRequest,
    GetTransfersRequest,
    PostTransfersRequest,
    UpdateAccountsRequest,
)
from postingengine.v1.transfer_pb2 import Transfer
from tests.equality.erasure import TWO_GROUPS, redact, wait
from tests.equality.play import Player, id_of
from tests.equality.reports import call, run

pytestmark = pytest.mark.long
CONFLICT = Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE


async def create(player: Player, **fields):
    request = CreateAccountsRequest(accounts=[Account(id=id_of("w"), ledger=1, **fields)])
    return (await call(player, request)).results[0]


async def update(player: Player, version: int, **fields):
    change = AccountUpdate(id=id_of(f"u{version}"), account=id_of("w"), ledger=1, expected_version=version, **fields)
    return (await call(player, UpdateAccountsRequest(updates=[change]))).results[0]


async def read_account(player: Player) -> Account:
    return (await call(player, GetAccountsRequest(ids=[id_of("w")]))).accounts[0].state.account


async def pay(player: Player, id: str, **texts):
    accounts = {"debit_account": id_of("a"), "credit_account": id_of("b")}
    transfer = Transfer(id=id_of(id), ledger=1, amount=uint128(1), kind=1, **accounts, **texts)
    return (await call(player, PostTransfersRequest(transfers=[transfer]))).results[0]


async def read_description(player: Player, id: str) -> str:
    return (await call(player, GetTransfersRequest(ids=[id_of(id)]))).transfers[0].stored.transfer.description


async def list_key_warnings(player: Player) -> list[str]:
    warnings = list_warnings(await call(player, DescribeClusterRequest()))
    return [str(warning) for warning in warnings if "has lost keys" in str(warning)]


def test_a_shared_text_lasts_until_its_last_transfer_is_redacted_and_can_be_used_again() -> None:
    async def test(player: Player) -> None:
        for id in ("t1", "t2"):
            await pay(player, id, description="qzrentzq")
        await redact(player, "t1")
        assert await wait(player, 40) == {b"qzrentzq"}
        assert [await read_description(player, id) for id in ("t1", "t2")] == ["", "qzrentzq"]
        await redact(player, "t2")
        assert await wait(player, 40) == set()
        assert (await pay(player, "t1", description="qzrentzq")).replayed
        assert (await pay(player, "t1", description="qzotherzq")).replayed
        assert (await pay(player, "t1", description="qzrentzq", reference=id_of("r"))).outcome == CONFLICT
        assert await wait(player, 40) == set()
        await pay(player, "t3", description="qzrentzq")
        assert await wait(player, 40) == {b"qzrentzq"}
        assert [await read_description(player, id) for id in ("t1", "t3")] == ["", "qzrentzq"]

    run(TWO_GROUPS, "account a\naccount b", test)


def test_a_transfer_keeps_its_text_if_it_arrives_while_an_equal_text_waits_for_erasure() -> None:
    async def test(player: Player) -> None:
        for index, seconds in enumerate((0, 4, 18, 24, 28, 32)):
            text = f"qz{'x' * (index + 1)}zq"
            await pay(player, f"old{index}", description=text)
            await redact(player, f"old{index}")
            await wait(player, seconds)
            await pay(player, f"new{index}", description=text)
            await wait(player, 34)
            assert await read_description(player, f"new{index}") == text

    run(TWO_GROUPS, "account a\naccount b", test)


def test_texts_from_before_the_upgrade_are_reported_and_their_retries_are_replays(monkeypatch) -> None:
    async def keep_plain(_replica, commands, *_):
        return commands

    async def test(player: Player) -> None:
        with monkeypatch.context() as previous_release:
            previous_release.setattr("router.posting.text_keys.choose_keys", lambda batch: batch)
            previous_release.setattr("engine.service.api.sealed_commands._seal", keep_plain)
            previous_release.setattr("engine.service.erasure.leader_sealer.LeaderSealer.seal", lambda _, texts: texts)
            await create(player, name="qzoldzq", description="first")
            await pay(player, "t1", description="qzplainzq")
            await wait(player, 6)
        assert (await create(player, name="qzoldzq", description="first")).replayed
        assert (await create(player, name="qzoldzq", description="other")).outcome == CONFLICT
        await update(player, 1, name="qznewzq", description="qzsecondzq")
        for id in ("t2", "t3"):
            await pay(player, id, description="qzplainzq" if id == "t2" else "qzsealedzq")
        await wait(player, 2)
        assert [(await redact(player, id)).has_permanent_texts for id in ("t2", "t3")] == [False, False]
        await update(player, 2, closed=True, redact=True)
        assert await wait(player, 40) == {b"qzoldzq", b"qzplainzq"}
        assert await read_description(player, "t1") == "qzplainzq"
        assert (await redact(player, "t1")).has_permanent_texts
        assert (await update(player, 1, name="qznewzq", description="qzsecondzq")).replayed
        changes = (await call(player, ListAccountChangesRequest(account=id_of("w")))).changes
        assert [change.has_permanent_texts for change in changes] == [True, False, False]
        assert (changes[1].update.name, changes[1].update.description) == ("(redacted)", "(redacted)")

    run(TWO_GROUPS, "account a\naccount b", test)


def test_payments_continue_without_any_key_and_texts_return_with_the_keys() -> None:
    async def test(player: Player) -> None:
        await pay(player, "t1", description="rent", metadata={"order": "7"})
        await wait(player, 2)
        node = player.cluster.begun[0]
        ring = KeyFile(node.folder / "store").ring
        shutil.copytree(node.folder, earlier := node.folder.with_name("earlier"))
        await create(player, name="Ann", metadata={"tier": "gold"})
        await update(player, 1, name="Anna", description="second")
        for stopped in player.cluster.begun:
            stopped.crash()
        shutil.rmtree(node.folder)
        earlier.rename(node.folder)  # The replica must apply the account's commands again.
        for stopped in player.cluster.begun:
            (stopped.folder / "store" / KEYS_FILE).write_bytes(b"damaged")
            await stopped.start()
        await wait(player, 4)
        assert (await read_description(player, "t1"), (await read_account(player)).name) == ("(unavailable)", "")
        assert (await pay(player, "t1", description="rent", metadata={"order": "7"})).outcome == Outcome.POSTED
        assert (await pay(player, "t2", description="new")).outcome == Outcome.POSTED
        assert await read_description(player, "t2") == "new"

        assert len(await list_key_warnings(player)) == 2
        assert [path.read_bytes() for path in (node.folder / "store").glob("keys.damaged-*")] == [b"damaged"]

        (node.folder / "store" / RECOVERED_FILE).write_bytes(ring.encoded)
        await wait(player, 64)
        assert await list_key_warnings(player) == []
        assert [path.name for path in (node.folder / "store").glob("keys*")] == [KEYS_FILE]
        account = await read_account(player)
        assert (account.name, account.description, dict(account.metadata)) == ("Anna", "second", {"tier": "gold"})
        for search in ({"name": "Anna"}, {"metadata": {"tier": "gold"}}):
            assert len((await call(player, ListAccountsRequest(**search))).accounts) == 1
        assert len((await call(player, ListTransfersRequest(metadata={"order": "7"}))).transfers) == 1

    run(TWO_GROUPS, "account a\naccount b", test)
