"""Tests that no stored hash confirms a text, and that retries and searches work without such hashes."""

import asyncio
from typing import Any

import grpc
import pytest

from engine.core.formats.records import REFERENCE
from engine.core.formats.texts import is_opaque_key
from engine.core.outcomes import Outcome
from engine.messages.opaque_keys import BULK_PAIRS_MIN
from engine.rpc.faults import fault_from_status, unreachable_fault
from engine.upgrade_gate.levels import LEVEL_12
from engine.upgrade_gate.log_gate import UpgradeGate
from postingengine.common.amounts import uint128
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange, AnnotationOutcome
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    GetChainRequest,
    GetTransfersRequest,
    PostTransfersRequest,
)
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag
from router.cross_group.id_claims import IdClaimer
from router.posting.pipeline import Pipeline
from router.posting.text_keys import TextKeys
from tests.equality.cluster import Layout
from tests.equality.erasure import redact, wait
from tests.equality.play import Player, id_of, name_of
from tests.equality.reports import call, run, store_runs
from tests.support.payments import follow, pay, send, spell
from tests.support.storage.text_guesses import confirm_guess

pytestmark = pytest.mark.long
HOMES = {"a": 0, "b": 1, "promo": 1, "shop": 2, "fees": 0}
SCRIPT = "account a\naccount b\naccount promo limit=debits\naccount shop\naccount fees\npost b promo 300 id=funds"
TEXTS = {"description": "qzphonezq", "metadata": {"phone": "qznumberzq"}}
NOTE = {"caller": "qznotezq"}
ALL_HASHES = {"annotation key", "row", "pair", "search index", "annotation", "change"}


@pytest.fixture(params=[1, 3])
def on_cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that runs a test. Without `is_upgraded`, a format pin holds until `monkeypatch.undo`."""

    def run_test(test: Any, *, is_upgraded: bool = True) -> None:
        monkeypatch.setattr(UpgradeGate, "is_pinned_below", lambda _, level: level > LEVEL_12 and not is_upgraded)
        run(Layout(1) if request.param == 1 else Layout(3, tuple(HOMES.items()), unique_ids=True), SCRIPT, test)

    return run_test


def build(id: str, *, amount: int = 1, debit: str = "a", is_linked: bool = False, **fields: Any) -> Transfer:
    accounts = {"debit_account": id_of(debit), "credit_account": id_of("b")}
    flags = [TransferFlag.TRANSFER_FLAG_LINKED] * is_linked
    return Transfer(id=id_of(id), ledger=1, amount=uint128(amount), kind=1, flags=flags, **accounts, **fields)


async def post(player: Player, *transfers: Transfer) -> list[str]:
    """Return each outcome without its common prefix and with a star if it is replayed, or else the fault's reason."""
    return [
        fault_from_status(result.fault).reason
        if result.HasField("fault")
        else Outcome(result.outcome).name.removeprefix("ID_REUSED_WITH_DIFFERENT_") + "*" * result.replayed
        for result in (await call(player, PostTransfersRequest(transfers=transfers))).results
    ]


async def annotate(player: Player, transfer: str, pairs: dict[str, str]) -> str:
    change = AnnotationChange(id=id_of(f"note-{transfer}"), transfer=id_of(transfer), set=pairs)
    (result,) = (await call(player, AnnotateTransfersRequest(changes=[change]))).results
    return AnnotationOutcome.Name(result.outcome).removeprefix("ANNOTATION_OUTCOME_") + "*" * result.replayed


async def find(player: Player, **criteria: Any) -> list[str]:
    return [name_of(stored.transfer.id) for stored in (await call(player, ListTransfersRequest(**criteria))).transfers]


def guess(player: Player, transfer: str) -> set[str]:
    store_runs(player)
    nodes = player.cluster.begun
    seed = nodes[0].replica.machine.ledger_state.hash_seed
    return confirm_guess([node.folder for node in nodes], seed, **TEXTS, annotations={id_of(transfer): NOTE})


def list_stored_keys(player: Player) -> set[bytes]:
    keys = set[bytes]()
    for node in player.cluster.begun:
        node.replica.machine.save()
        for span in node.replica.machine.store.journal.spans_after(0, -1):
            keys.update(row[REFERENCE : REFERENCE + 2].tobytes() for row in span.rows)
    return keys - {bytes(16)}


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_the_right_guess_of_a_redacted_payment_matches_no_hash_or_index(on_cluster: Any, is_upgraded: bool) -> None:
    async def test(player: Player) -> None:
        payment = pay("p", "10", "promo a", "shop:percent=90 fees:percent=10", **TEXTS)
        assert (await send(player, payment))[0].startswith("POSTED 10.00")
        assert await annotate(player, "p", NOTE) == "APPLIED"
        legs = (await call(player, GetChainRequest(id=id_of("p")))).legs
        assert len(await find(player, metadata=TEXTS["metadata"])) == len(legs) > 2
        (refund := follow("refund", "r", "p", "all")).MergeFrom(Payment(**TEXTS))
        assert (await send(player, refund))[0].startswith("POSTED 10.00")
        await redact(player, "r")
        assert await wait(player, 2) == {b"qzphonezq", b"qznumberzq", b"qznotezq"}
        assert (await redact(player, "p")).has_text_hash != is_upgraded
        assert (await call(player, GetPaymentRequest(id=spell("p")))).description == ""
        assert (await send(player, payment))[0].startswith("POSTED* 10.00")
        assert await wait(player, 70) == set()
        assert guess(player, "p") == (set() if is_upgraded else ALL_HASHES)

    on_cluster(test, is_upgraded=is_upgraded)


def test_rows_do_not_depend_on_their_texts(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        await post(player, build("t", description=text), build("u", is_linked=True, description=text), build("v"))
        keys.append(list_stored_keys(player))

    keys = list[set[bytes]]()
    for text in ("Ann", "Bob"):  # noqa: B007
        on_cluster(test)
    assert keys[0] == keys[1] and len(keys[0]) == 2


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_a_retry_is_compared_with_the_stored_texts_until_they_are_redacted(
    on_cluster: Any, monkeypatch, is_upgraded: bool
) -> None:
    def build_chain(first: str = "qzxzq", second: str = "qzxzq", amount: int = 1) -> list[Transfer]:
        return [build("t", is_linked=True, description=first, amount=amount), build("u", description=second)]

    async def test(player: Player) -> None:
        assert await post(player, *build_chain(), build("v", **TEXTS)) == ["POSTED"] * 3
        assert await annotate(player, "v", NOTE) == "APPLIED"
        monkeypatch.undo()
        await asyncio.sleep(2)
        assert await post(player, *build_chain(), build("v", **TEXTS), build("new")) == [*["POSTED*"] * 3, "POSTED"]
        assert await post(player, *build_chain(first="qzyzq")) == ["REFERENCE", "CHAIN"]
        assert await post(player, *build_chain(second="qzyzq")) == ["CHAIN", "REFERENCE"]
        assert await post(player, *build_chain("qzyzq", "qzyzq")) == ["REFERENCE", "REFERENCE"]
        assert await post(player, *build_chain(amount=2)) == ["AMOUNT", "CHAIN"]
        assert await post(player, build("v", description="qzphonezq"), build("v")) == ["REFERENCE", "REFERENCE"]
        notes = [await annotate(player, "v", pairs) for pairs in (NOTE, {"caller": "qzetonzq"})]
        assert notes == ["APPLIED*", "ID_CONFLICT"]
        stored = (await call(player, GetTransfersRequest(ids=map(id_of, "tuv")))).transfers
        assert [lookup.stored.transfer.description for lookup in stored] == ["qzxzq", "qzxzq", "qzphonezq"]
        for id in "tuv":
            await redact(player, id)
        assert await wait(player, 40) == set()
        assert await post(player, *build_chain(first="qzyzq"), build("v", **TEXTS)) == ["POSTED*"] * 3
        assert await post(player, build("v", amount=2, **TEXTS)) == ["AMOUNT"]
        assert await wait(player, 40) == set()

    on_cluster(test, is_upgraded=is_upgraded)


@pytest.mark.parametrize("unreachable_group", [0, 1, 2])
@pytest.mark.parametrize("starts_upgraded", [True, False])
def test_a_chain_posts_after_attempts_with_both_kinds_of_key_have_each_claimed_some_ids(
    monkeypatch, starts_upgraded: bool, unreachable_group: int
) -> None:
    request, ids = IdClaimer._request, [f"leg{index}" for index in range(12)]
    chain = [*(build(id, is_linked=True) for id in ids[:-1]), build(ids[-1], **TEXTS)]

    async def request_reachable(claimer: IdClaimer, group: int, *arguments: Any) -> Any:
        if group == unreachable_group:
            return unreachable_fault(group, "the group is down")
        return await request(claimer, group, *arguments)

    async def post_with(player: Player, legs: list[Transfer], *, is_opaque: bool) -> list[str]:
        monkeypatch.setattr(TextKeys, "may_be_opaque", is_opaque)
        return await post(player, *legs)

    async def test(player: Player) -> None:
        with monkeypatch.context() as outage, pytest.raises(grpc.RpcError, match="the group is down"):
            outage.setattr(IdClaimer, "_request", request_reachable)
            await post_with(player, chain, is_opaque=starts_upgraded)
        assert await post_with(player, chain, is_opaque=not starts_upgraded) == ["POSTED"] * len(ids)
        for is_opaque in (True, False):
            assert await post_with(player, chain, is_opaque=is_opaque) == ["POSTED*"] * len(ids)
            changed_chain = [*chain[:-1], build(ids[-1], description="other")]
            assert (await post_with(player, changed_chain, is_opaque=is_opaque))[-1] == "REFERENCE"

    run(Layout(3, tuple(HOMES.items()), unique_ids=True), SCRIPT, test)


@pytest.mark.parametrize("unreachable_group", [0, 1, 2])
def test_a_chain_with_a_bulk_text_and_its_own_text_keeps_its_claims_in_a_retry(monkeypatch, unreachable_group) -> None:
    request, names = IdClaimer._request, [f"p{index}" for index in range(BULK_PAIRS_MIN)]
    chain = [*(build(f"leg{index}", is_linked=True, description="Fees") for index in range(11)), build("own", **TEXTS)]

    async def request_reachable(claimer: IdClaimer, group: int, *arguments: Any) -> Any:
        if group == unreachable_group:
            return unreachable_fault(group, "the group is down")
        return await request(claimer, group, *arguments)

    async def test(player: Player) -> None:
        await call(player, CreateAccountsRequest(accounts=[{"id": id_of(name), "ledger": 1} for name in names]))
        bulk = [build(f"f{name}", debit=name, description="Fees") for name in names]
        with monkeypatch.context() as outage, pytest.raises(grpc.RpcError, match="the group is down"):
            outage.setattr(IdClaimer, "_request", request_reachable)
            outage.setattr(Pipeline, "_can_claim_in_rounds", lambda *_: False)
            await post(player, *chain, *bulk)
        assert await post(player, *chain) == ["POSTED"] * len(chain)

    run(Layout(3, tuple(HOMES.items()), unique_ids=True), SCRIPT, test)


def test_the_first_of_two_texts_under_one_id_wins(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        assert await post(player, build("t", description="x"), build("t", description="y")) == ["POSTED", "REFERENCE"]
        for seconds in (0, 6):  # The leader logs the key again, before and after the first text is saved.
            await wait(player, seconds)
            assert await post(player, build("t", description="z")) == ["REFERENCE"]
            assert await post(player, build("t", description="x")) == ["POSTED*"]

    on_cluster(test)


def test_bulk_traffic_shares_one_text_and_its_retries_may_come_in_any_batch(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        names = [f"p{index}" for index in range(BULK_PAIRS_MIN + 1)]
        await call(player, CreateAccountsRequest(accounts=[{"id": id_of(name), "ledger": 1} for name in names]))
        early, *transfers = (build(f"f{name}", debit=name, description="Fees") for name in names)
        assert await post(player, early) == ["POSTED"]
        assert await post(player, early, *transfers) == ["POSTED*", *["POSTED"] * BULK_PAIRS_MIN]
        assert await post(player, *transfers[:3]) == ["POSTED*"] * 3
        assert sorted(map(is_opaque_key, list_stored_keys(player))) == [False, True]
        assert [(await redact(player, f"f{name}")).has_text_hash for name in names[:2]] == [False, True]

    on_cluster(test)


def test_a_reference_cannot_name_the_text_of_another_transfer(on_cluster: Any) -> None:
    async def test(player: Player) -> None:
        await post(player, build("t", description="secret"))
        (key,) = list_stored_keys(player)
        attempts = build("u", reference=key), build("v", reference=key, description="x"), build("w")
        assert await post(player, *attempts) == ["TEXT_INVALID", "TEXT_INVALID", "POSTED"]
        account = {"id": id_of("c"), "ledger": 1, "reference": key}
        assert (await call(player, CreateAccountsRequest(accounts=[account]))).results[0].HasField("fault")

    on_cluster(test)


def test_searches_find_the_pairs_of_every_leader_and_release_after_a_start(on_cluster: Any, monkeypatch) -> None:
    async def add(player: Player, id: str) -> None:
        await post(player, build(id, metadata={"shop": "north", "order": id}))
        await annotate(player, id, {"dispute": "open"})
        await wait(player, 2)

    async def test(player: Player) -> None:
        await add(player, "t0")
        monkeypatch.undo()
        for id in ("t1", "erased", "t2"):
            await add(player, id)
            if id == "erased":
                await redact(player, id)
                await wait(player, 40)
        for node in player.cluster.begun:
            node.crash()
            await node.start()
        for ids in (["t0", "t1", "t2"], ["t0", "t1", "t2", "t3"]):
            for criteria in ({}, {"account": id_of("a")}):
                assert await find(player, metadata={"shop": "north"}, **criteria) == ids
                assert await find(player, annotations={"dispute": "open"}, **criteria) == ids
            assert await find(player, metadata={"shop": "north", "order": "t1"}) == ["t1"]
            await add(player, "t3")

    on_cluster(test, is_upgraded=False)
