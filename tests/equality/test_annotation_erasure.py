"""Tests the erasure of annotations around races, upgrades and lost keys, on simulated clusters."""

import numpy as np
import pytest

from engine.core.annotations import BOTH_SIDES, Change, Target
from engine.core.formats.annotation_pairs import digest_key, list_leaf_addresses
from engine.storage.erasure.annotation_sealing import KeyDigests
from engine.storage.erasure.key_file import LOST_FILE
from engine.storage.erasure.key_ring import KEYS_FILE
from engine.storage.erasure.transfer_sealing import COPY_DTYPE
from postingengine import AnnotationOutcome
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest
from tests.checker.caller import send as send_once
from tests.equality.cluster import ROUTER
from tests.equality.erasure import TWO_GROUPS, redact, wait
from tests.equality.play import Player, id_of, name_of
from tests.equality.reports import call, iterate_pages, run

pytestmark = pytest.mark.long
SCRIPT = "account a\naccount b\npost a b 1 id=t\npost a b 1 id=u\npost a b 1 id=v"


def build_request(*changes: tuple[str, str, dict]) -> AnnotateTransfersRequest:
    messages = [AnnotationChange(id=id_of(id), transfer=id_of(transfer), **fields) for id, transfer, fields in changes]
    return AnnotateTransfersRequest(changes=messages)


async def send(player: Player, *changes: tuple[str, str, dict]) -> list[str]:
    results = (await call(player, build_request(*changes))).results
    return [AnnotationOutcome(result.outcome).name + " replayed" * result.replayed for result in results]


async def annotate(player: Player, id: str, transfer: str, **fields) -> str:
    return (await send(player, (id, transfer, fields)))[0]


async def read_pairs(player: Player, transfer: str) -> dict[str, str]:
    """Return a transfer's annotations, which the groups of both of its accounts must show alike."""
    pages = [await call(player, ListTransfersRequest(account=id_of(name))) for name in "ab"]
    first, second = (item for page in pages for item in page.transfers if item.transfer.id == id_of(transfer))
    assert first.annotations == second.annotations
    return dict(first.annotations)


async def find(player: Player, pairs: dict[str, str], **fields) -> list[str]:
    pages = iterate_pages(player, ListTransfersRequest(annotations=pairs, page_size=1, **fields))
    return [name_of(stored.transfer.id) async for page in pages for stored in page.transfers]


def list_fingerprints(player: Player) -> set[bytes]:
    return {node.replica.machine.store.keys.ring.fingerprint for node in player.cluster.begun}


def test_an_owners_redaction_erases_what_it_hides_and_the_banks_erases_the_rest() -> None:
    async def test(player: Player) -> None:
        owners = {"sides": BOTH_SIDES}
        await annotate(player, "c1", "t", set={"qzkeyzq": "qzownerzq"}, remove=["qzremovedzq"], **owners)
        assert await wait(player, 4) == {b"qzkeyzq", b"qzownerzq", b"qzremovedzq"}
        racing_changes = (  # The leader seals all of them before it knows of the redaction.
            ("r1", "t", {"redact": True, **owners}),
            ("c2", "t", {"set": {"k": "qzrefusedzq"}, **owners}),
            ("c3", "t", {"set": {"k": "qzbankzq"}}),
        )
        assert await send(player, *racing_changes) == ["APPLIED", "TRANSFER_REDACTED", "APPLIED"]
        assert await wait(player, 4) == {b"qzbankzq"}
        assert await read_pairs(player, "t") == {"k": "qzbankzq"}
        racing_changes = ("r2", "t", {"redact": True}), ("c4", "t", {"set": {"k": "qzlatezq"}})
        assert await send(player, *racing_changes) == ["APPLIED", "TRANSFER_REDACTED"]
        assert await wait(player, 4) == set()

        fingerprints = list_fingerprints(player)
        assert await annotate(player, "c3", "t", set={"k": "qzbankzq"}) == "APPLIED replayed"
        assert await annotate(player, "c5", "t", set={"k": "qzlaterzq"}) == "TRANSFER_REDACTED"
        await redact(player, "u")  # It has no annotations.
        assert (await wait(player, 4), list_fingerprints(player)) == (set(), fingerprints)

    run(TWO_GROUPS, SCRIPT, test)


def test_the_plain_pairs_of_an_earlier_release_mix_with_sealed_pairs(monkeypatch) -> None:
    async def keep_plain(_sealer, changes, *_):
        return list(changes)

    async def test(player: Player) -> None:
        plain = {"set": {"a": "qzplainzq", "b": "v" * 500, "state": "open"}}
        with monkeypatch.context() as previous_release:
            previous_release.setattr("engine.service.annotations.sealer.AnnotationSealer.seal", keep_plain)
            await send(player, ("c1", "t", plain), ("c2", "v", {"set": {"state": "open", "n": "1"}}))
            assert await read_pairs(player, "t") == plain["set"]
        assert await annotate(player, "c1", "t", **plain) == "APPLIED replayed"
        await annotate(player, "c3", "u", set={"state": "open", "n": "1"})
        await annotate(player, "c4", "t", set={"n": "1"})
        for pairs in ({"state": "open"}, {"state": "open", "n": "1"}):
            assert await find(player, pairs) == ["t", "u", "v"]
            assert await find(player, pairs, newest_first=True) == ["v", "u", "t"]
        for id, value, outcome in (("c5", "123", "TOO_LARGE"), ("c6", "12", "APPLIED")):  # The limit is 1,024 bytes.
            assert await annotate(player, id, "t", set={"c": "v" * 500, "n": value}) == outcome
        await annotate(player, "c8", "t", set={"a": "qzsealedzq"}, remove=["b", "c", "n"])
        assert await read_pairs(player, "t") == {"a": "qzsealedzq", "state": "open"}
        assert await find(player, {"a": "qzplainzq"}) == []
        results = [await redact(player, id) for id in "tu"]
        assert [(result.has_permanent_texts, result.has_text_hash) for result in results] == [
            (True, True),
            (False, False),
        ]
        assert await wait(player, 4) == {b"qzplainzq"}

    run(TWO_GROUPS, SCRIPT, test)


def test_changes_wait_for_the_keys_of_earlier_pairs_and_a_returning_key_is_destroyed() -> None:
    async def test(player: Player) -> None:
        for id in "tu":
            await annotate(player, f"c{id}", id, set={"kept": f"qz{id}zq", "replaced": "1"}, remove=["absent"])
        await wait(player, 4)
        ring = player.cluster.begun[0].replica.machine.store.keys.ring
        await redact(player, "u")
        await wait(player, 4)
        for node in player.cluster.begun:
            node.crash()
        for node in player.cluster.begun:
            (node.folder / "store" / KEYS_FILE).unlink()
            await node.start()
        await wait(player, 4)
        assert await read_pairs(player, "t") == {"unavailable": "(unavailable)"}
        (change,) = (await call(player, GetTransferHistoryRequest(id=id_of("t")))).annotation_changes
        assert (dict(change.set), change.remove) == ({"unavailable": "(unavailable)"}, ["(unavailable)"])
        request = build_request(("c2", "t", {"set": {"replaced": "2"}}))
        assert (await send_once(player.cluster, ROUTER, request, 5)).fault is not None, "no key can be matched"
        assert await annotate(player, "c3", "v", set={"new": "1"}) == "APPLIED"

        player.cluster.begun[0].replica.machine.store.keys.merge(ring)
        assert await wait(player, 6) == {b"qztzq"}
        assert await annotate(player, "c2", "t", set={"replaced": "2"}) == "APPLIED"
        assert await read_pairs(player, "t") == {"kept": "qztzq", "replaced": "2"}

    run(TWO_GROUPS, SCRIPT, test)


def test_the_list_of_open_reservations_shows_their_annotations() -> None:
    async def test(player: Player) -> None:
        await annotate(player, "c", "r", set={"review": "pending"})
        listed = await player.cluster.call("ListOpen", ListOpenRequest(), ListOpenResponse, 5)
        assert {tuple(item.annotations.items()) for item in listed.reservations} == {(("review", "pending"),)}

    run(TWO_GROUPS, "account a\naccount b\nreserve a b 1 id=r", test)


def test_a_journal_from_before_the_redaction_shows_placeholders_and_accepts_new_pairs() -> None:
    async def test(player: Player) -> None:
        await annotate(player, "c1", "t", set={"name": "qznamezq"})
        await wait(player, 4)
        store = player.cluster.begun[0].replica.machine.store
        (state,) = store.annotations.read_states([id_of("t") + id_of("a") + id_of("b")]).values()
        # A restore to a time before a redaction combines such a journal with the archive's latest ring.
        store.keys.destroy_copies(np.frombuffer(b"".join(list_leaf_addresses(state.pairs)), COPY_DTYPE))
        await wait(player, 4)
        assert await read_pairs(player, "t") == {"redacted": "(redacted)"}
        assert await annotate(player, "c2", "t", set={"name": "qznewzq"}) == "APPLIED"
        assert (await read_pairs(player, "t"), await wait(player, 4)) == ({"name": "qznewzq"}, {b"qznewzq"})

    run(TWO_GROUPS, SCRIPT, test)


async def restart(player: Player, prepare=lambda store: None) -> None:
    nodes = list(player.cluster.begun)
    for node in nodes:
        node.crash()
    for node in nodes:
        prepare(node.folder / "store")
        await node.start()
    await wait(player, 4)


def test_a_new_leader_replaces_and_removes_the_keys_of_an_earlier_one() -> None:
    async def test(player: Player) -> None:
        await send(player, ("c1", "t", {"set": {"a": "1", "b": "1"}}), ("c2", "t", {"set": {"a": "2"}}))
        await restart(player)
        assert await annotate(player, "c3", "t", set={"a": "3", "c": "3"}, remove=["b"]) == "APPLIED"
        assert await read_pairs(player, "t") == {"a": "3", "c": "3"}
        assert await annotate(player, "c3", "t", set={"a": "3", "c": "3"}, remove=["b"]) == "APPLIED replayed"
        assert await annotate(player, "c3", "t", set={"a": "3", "c": "3"}, remove=["d"]) == "ID_CONFLICT"
        assert await annotate(player, "c3", "t", set={"a": "3", "d": "3"}, remove=["b"]) == "ID_CONFLICT"

    run(TWO_GROUPS, SCRIPT, test)


def test_a_key_keeps_its_digest_during_its_removal() -> None:
    change = Change(b"", b"", Target(bytes(48), 1, 0, 0, 0, 0, ()), (b"k=2",), (), None, False, False)
    digests, inherited = KeyDigests(), {b"k=2": digest_key(b"k=1")}
    assert digests.choose(change, [b"k=1"], {}, is_secret=True) == inherited
    assert digests.choose(change, [], {}, is_secret=True) == inherited
    assert KeyDigests().choose(change, [], {}, is_secret=True) != inherited


def test_an_acknowledged_loss_ends_the_alert_everywhere_and_the_keys_can_still_return() -> None:
    async def test(player: Player) -> None:
        def list_alerts() -> set[bool]:
            return {bool(node.replica.key_error) for node in player.cluster.begun}

        await annotate(player, "c1", "t", set={"old": "1"})
        await wait(player, 4)
        ring = player.cluster.begun[0].replica.machine.store.keys.ring
        await restart(player, lambda store: (store / KEYS_FILE).unlink())
        assert list_alerts() == {True}
        (marker := player.cluster.begun[0].folder / "store" / LOST_FILE).touch()
        await wait(player, 64)
        assert (list_alerts(), marker.exists()) == ({False}, False)
        assert await annotate(player, "c2", "t", set={"new": "2"}) == "APPLIED"
        await restart(player)
        assert list_alerts() == {False}
        player.cluster.begun[0].replica.machine.store.keys.merge(ring)
        await wait(player, 6)
        assert await read_pairs(player, "t") == {"old": "1", "new": "2"}

    run(TWO_GROUPS, SCRIPT, test)
