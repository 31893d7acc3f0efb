"""Tests annotations and redactions on any number of groups, with split accounts, added groups and failures."""

import asyncio
import random
from typing import Any, Final

import grpc
import pytest

from engine.core import annotations as rules
from engine.rpc.faults import Fault, Logged, Reason, fault_from_rpc_error
from engine.storage.views.queries import annotation_search
from postingengine import AnnotationOutcome
from postingengine.common import metadata
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotateTransfersResponse, AnnotationChange
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import (
    GetChainRequest,
    GetChainResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from tests.equality.cluster import Layout
from tests.equality.play import id_of, name_of
from tests.support.router.paging import TWO, Caller, lived

ONE: Final = Layout(1, (("h", 0), ("stays", 0), ("a", 0), ("b", 0)))
THREE: Final = Layout(3, (("h", 2), ("stays", 0), ("a", 0), ("b", 1)))
SECRET_TEXTS: Final = "description=secret meta=name:secret ref_text=order"


def build_change(name: str, transfer: str, **fields: Any) -> AnnotationChange:
    return AnnotationChange(id=id_of(name), transfer=id_of(transfer), **fields)


async def send(caller: Caller, *changes: AnnotationChange) -> list[str]:
    response = await caller.ask(AnnotateTransfersRequest(changes=changes), AnnotateTransfersResponse)
    return [
        f"{AnnotationOutcome(result.outcome).name} {result.version}" + " replayed" * result.replayed
        for result in response.results
    ]


async def annotate(caller: Caller, name: str, transfer: str, **fields: Any) -> str:
    return (await send(caller, build_change(name, transfer, **fields)))[0]


async def fail(caller: Caller, *changes: AnnotationChange) -> Fault:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await send(caller, *changes)
    return fault_from_rpc_error(raised.value)


async def look_up(caller: Caller, transfer: str) -> Any:
    return (await caller.ask(GetTransfersRequest(ids=[id_of(transfer)]), GetTransfersResponse)).transfers[0].stored


async def search(caller: Caller, **fields: Any) -> list[Any]:
    request, transfers = ListTransfersRequest(page_size=2, **fields), []
    for _ in range(100):
        page = await caller.ask(request, ListTransfersResponse)
        transfers += page.transfers
        if not page.next_page_token:
            return transfers
        request.page_token = page.next_page_token
    pytest.fail("the search does not end")


async def find(caller: Caller, **fields: Any) -> list[str]:
    return [name_of(stored.transfer.id) for stored in await search(caller, **fields)]


async def read_listed(caller: Caller, account: str, transfer: str) -> dict[str, str]:
    (stored,) = (item for item in await search(caller, account=id_of(account)) if item.transfer.id == id_of(transfer))
    return dict(stored.annotations)


def block_copies(caller: Caller) -> Any:
    """Make every copy of annotations fail until the returned function is called."""
    wire, call = caller.cluster.wire, caller.cluster.wire.call

    async def call_without_copies(sender: str, address: str, method: str, request: Any, *rest: Any) -> bytes:
        is_copy = method.endswith("/LogAnnotations") and id_of("t") + id_of("a") in bytes(request)
        return await call(sender, "nowhere:1" if is_copy else address, method, request, *rest)

    wire.call = call_without_copies
    return lambda: setattr(wire, "call", call)


def test_limits_of_annotations_are_those_of_metadata() -> None:
    assert (rules.PAIRS_MAX, rules.PAIR_BYTES_MAX) == (metadata.METADATA_PAIRS_MAX, metadata.METADATA_BYTES_MAX)
    assert {outcome.name: outcome for outcome in AnnotationOutcome}.items() < rules.ChangeOutcome.__members__.items()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", [THREE, ONE], ids=str)
def test_each_change_has_one_permanent_outcome(layout: Layout) -> None:
    async def check(caller: Caller) -> None:
        first = {"set": {"dispute": "open", "case": "7"}, "expected_version": 0}
        assert await annotate(caller, "c1", "t", **first) == "APPLIED 1"
        assert await annotate(caller, "early", "t", set={"x": "1"}, expected_version=2) == "VERSION_DIFFERS 1"
        assert await annotate(caller, "c2", "t", set={"dispute": "won"}, remove=["case", "none"]) == "APPLIED 2"
        assert await annotate(caller, "early", "t", set={"x": "1"}, expected_version=2) == "VERSION_DIFFERS 1 replayed"
        assert await annotate(caller, "c1", "t", **first) == "APPLIED 1 replayed"
        assert await annotate(caller, "c1", "t", set=first["set"]) == "ID_CONFLICT 0"
        for other in ("u", "v"):  # These transfers have other coordinators.
            assert await annotate(caller, "c1", other, **first) == "ID_CONFLICT 0"
        assert await annotate(caller, "many", "t", set={f"k{n}": "" for n in range(20)}) == "TOO_LARGE 2"
        assert await annotate(caller, "long", "t", set={"a": "v" * 500, "b": "v" * 500, "c": "v" * 12}) == "TOO_LARGE 2"
        stored = await look_up(caller, "t")
        assert (dict(stored.annotations), stored.annotations_version) == ({"dispute": "won"}, 2)
        assert [await read_listed(caller, name, "t") for name in "ab"] == [{"dispute": "won"}] * 2
        history = await caller.ask(GetTransferHistoryRequest(id=id_of("t")), GetTransferHistoryResponse)
        changes = [(name_of(c.id), c.version, dict(c.set), c.remove) for c in history.annotation_changes]
        assert changes == [("c1", 1, first["set"], []), ("c2", 2, {"dispute": "won"}, ["case", "none"])]
        assert all(change.asked_by and change.timestamp > stored.timestamp for change in history.annotation_changes)
        batch = [build_change(f"b{n}", name, set={"n": "v"}, expected_version=n // 2) for n, name in enumerate("uvuv")]
        assert await send(caller, *batch) == ["APPLIED 1", "APPLIED 1", "APPLIED 2", "APPLIED 2"]
        caller.cluster.judge_again()

    lived(layout, "post a b 5 id=t\npost a stays 5 id=u\npost b h 5 id=v", check)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", [ONE, THREE], ids=str)
def test_invalid_change_fails_the_whole_call(layout: Layout) -> None:
    async def check(caller: Caller) -> None:
        for change, reason, field in (
            (build_change("c", "unknown", set={"k": "v"}), Reason.TRANSFER_NOT_FOUND, "transfer"),
            (build_change("c", "update", set={"k": "v"}), Reason.TRANSFER_NOT_FOUND, "transfer"),
            (AnnotationChange(id=b"short", transfer=id_of("t"), redact=True), Reason.ID_LENGTH_INVALID, "id"),
            (build_change("c", "t"), Reason.REQUEST_INVALID, "set"),
            (build_change("c", "t", set={"a=b": "v"}), Reason.TEXT_INVALID, "set"),
            (build_change("c", "t", remove=[""]), Reason.TEXT_INVALID, "remove"),
            (build_change("c", "t", set={"k": "v"}, remove=["k"]), Reason.REQUEST_INVALID, "remove"),
            (build_change("c", "t", set={"k": "v"}, redact=True), Reason.REQUEST_INVALID, "redact"),
        ):
            fault = await fail(caller, build_change("valid", "t", set={"k": "v"}), change)
            assert (fault.reason, fault.field, fault.item, fault.logged) == (reason, field, 1, Logged.NO)
        assert (await fail(caller)).reason == Reason.BATCH_EMPTY
        assert (await look_up(caller, "t")).annotations_version == 0

    lived(layout, "post a b 5 id=t\nupdate a version=1 id=update", check)


@pytest.mark.long
@pytest.mark.parametrize(("layout", "change"), [(ONE, ""), (THREE, "split b"), (TWO, "grow 0")], ids=str)
def test_search_finds_only_current_values(monkeypatch: pytest.MonkeyPatch, layout: Layout, change: str) -> None:
    monkeypatch.setattr(annotation_search, "EXAMINED_ROWS_MAX", 3)

    async def check(caller: Caller) -> None:
        rng, accounts, current = random.Random(3), dict[str, list[str]](), dict[str, dict[str, str]]()
        for round_number, after in enumerate((change, "")):
            for name in (f"t{round_number}-{number}" for number in range(8)):
                accounts[name], current[name] = rng.sample(("h", "stays", "a", "b"), 2), {}
                await caller.say(f"post {' '.join(accounts[name])} 1 id={name}")
            changes = []
            for name in rng.sample(list(current), 3 * len(current) // 4):
                (kept, removed), value = rng.sample("xyz", 2), rng.choice("ab")
                changes.append(
                    build_change(f"c{round_number}{name}", name, set={kept: value, "all": ""}, remove=removed)
                )
                current[name] = {key: old for key, old in current[name].items() if key != removed}
                current[name] |= {kept: value, "all": ""}
            await send(caller, *changes)
            await caller.say(after)
            for pairs in ({"x": "a"}, {"all": ""}, {"y": "b", "all": ""}, {"x": "a", "z": "b"}, {"x": "unused"}):
                expected = [name for name, has in current.items() if pairs.items() <= has.items()]
                assert await find(caller, annotations=pairs) == expected
                assert await find(caller, annotations=pairs, newest_first=True) == expected[::-1]
                of_account = [name for name in expected if "h" in accounts[name]]
                assert await find(caller, annotations=pairs, account=id_of("h")) == of_account
            for account in ("h", "b"):
                listed = await search(caller, account=id_of(account))
                shown = {name_of(stored.transfer.id): dict(stored.annotations) for stored in listed}
                assert shown == {name: has for name, has in current.items() if account in accounts[name]}

    lived(layout, "", check)


@pytest.mark.long
@pytest.mark.parametrize(("layout", "change"), [(THREE, ""), (ONE, ""), (TWO, "grow 0")], ids=str)
def test_redacted_texts_leave_every_read_in_every_group(layout: Layout, change: str) -> None:
    chain = f"post a b 5 id=t {SECRET_TEXTS} + reserve h stays 5 id=r {SECRET_TEXTS}"

    async def check(caller: Caller) -> None:
        await annotate(caller, "c1", "t", set={"name": "secret"})
        await caller.say(change)
        redactions = build_change("r1", "t", redact=True), build_change("r2", "r", redact=True)
        assert await send(caller, *redactions) == ["APPLIED 2", "APPLIED 1"]
        assert await annotate(caller, "c2", "t", set={"k": "v"}) == "TRANSFER_REDACTED 2"
        assert await annotate(caller, "c1", "t", set={"name": "secret"}) == "APPLIED 1 replayed"
        assert await caller.say(chain) == ["POSTED replayed, POSTED replayed"]
        reads = [
            (GetTransfersRequest(ids=[id_of("t"), id_of("r")]), GetTransfersResponse),
            (GetChainRequest(id=id_of("t")), GetChainResponse),
            (GetTransferHistoryRequest(id=id_of("t")), GetTransferHistoryResponse),
            (ListOpenRequest(), ListOpenResponse),
            (ListTransfersRequest(reference_text="order"), ListTransfersResponse),
            (ListTransfersRequest(from_time=1), ListTransfersResponse),
            *((ListTransfersRequest(account=id_of(name)), ListTransfersResponse) for name in "abh"),
            *((ListEntriesRequest(account=id_of(name), packed=name == "a"), ListEntriesResponse) for name in "ab"),
        ]
        for request, response_type in reads:
            response = (await caller.ask(request, response_type)).SerializeToString()
            assert b"order" in response
            assert b"secret" not in response, request
        for node in caller.cluster.nodes:
            method, request = "/postingengine.v1.PostingService/GetTransfers", reads[0][0].SerializeToString()
            sender = (("postingengine-from-server", "yes"),)
            assert b"secret" not in await caller.cluster.wire.call("router", node.address, method, request, 5, sender)
        assert (await look_up(caller, "t")).redacted
        await caller.say(f"post a b 1 id=same {SECRET_TEXTS}")  # This transfer shares the stored texts.
        for account in (b"", id_of("a")):
            assert await find(caller, metadata={"name": "secret"}, account=account) == ["same"]
        assert await find(caller, annotations={"name": "secret"}) == []

    lived(layout, chain, check)


@pytest.mark.long
def test_restarted_coordinator_delivers_a_change_whose_caller_gave_up() -> None:
    async def check(caller: Caller) -> None:
        unblock, coordinator = block_copies(caller), (await look_up(caller, "t")).coordinator
        fault = await fail(caller, build_change("c", "t", set={"k": "v"}))
        assert fault.logged is Logged.UNKNOWN
        assert {bool(await read_listed(caller, name, "t")) for name in "ab"} == {True, False}
        node = caller.cluster.nodes[coordinator]
        node.crash()
        unblock()
        await node.start()
        await asyncio.sleep(5)
        assert [await read_listed(caller, name, "t") for name in "ab"] == [{"k": "v"}] * 2
        assert not node.replica.machine.store.annotations.may_have_undelivered

    lived(THREE, "post a b 5 id=t", check)
