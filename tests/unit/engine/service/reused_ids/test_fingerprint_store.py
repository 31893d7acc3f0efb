"""Tests that the fingerprint store never claims to cover ids that it would fail to recognize."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pytest

from engine.core.id_tables import hash_ids
from engine.peer.v1.peer_service_pb2 import AnnounceIdsRequest, AnnounceIdsResponse, BlockBoundary
from engine.service.reused_ids import fingerprint_store
from engine.service.reused_ids.fingerprint_store import (
    FINGERPRINTS_FILE,
    MANIFEST_FILE,
    SENDER_TIMEOUT_S,
    FingerprintStore,
)
from tests.support.service.announcing_groups import copy_store, encode_ids


def open_store(folder: Path) -> FingerprintStore:
    folder.mkdir(exist_ok=True)
    return FingerprintStore(folder)


def received(store: FingerprintStore, sender: int = 0) -> int:
    return store.add(AnnounceIdsRequest(sender=sender)).received[-1].end.position


def announce(
    store: FingerprintStore, numbers: Iterable[int], sender: int = 0, *, gap: int = 0, is_last: bool = True
) -> AnnounceIdsResponse:
    """Announce ids as the rows that follow the sender's cursor after `gap` other rows."""
    cursor, ids = store.add(AnnounceIdsRequest(sender=sender)).received[-1], encode_ids(list(numbers))
    return store.add(
        AnnounceIdsRequest(
            sender=sender,
            generation=cursor.generation,
            start=BlockBoundary(position=cursor.end.position + gap),
            end=BlockBoundary(position=cursor.end.position + gap + len(ids)),
            fingerprints=hash_ids(ids, 1).tobytes(),
            is_last=is_last,
        )
    )


def repeated(response: AnnounceIdsResponse) -> list[int]:
    return list(np.frombuffer(response.repeated_indexes, "<u4"))


def test_a_restart_keeps_exactly_the_saved_fingerprints(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    announce(store, [1, 2])
    store.save()
    announce(store, [3])
    store = open_store(tmp_path)
    assert received(store) == 2
    assert repeated(announce(store, [4, 3, 2, 1], sender=1)) == [2, 3]


def test_a_range_that_leaves_a_gap_is_not_added(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    assert not announce(store, [1], gap=1).accepted
    assert (received(store), repeated(announce(store, [1]))) == (0, [])


def test_the_fingerprint_zero_is_recognized(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    request = AnnounceIdsRequest(
        generation=store.add(AnnounceIdsRequest()).received[-1].generation, fingerprints=bytes(8)
    )
    assert [repeated(store.add(request)) for _ in range(2)] == [[], [0]]


@pytest.mark.parametrize("name", [FINGERPRINTS_FILE, MANIFEST_FILE])
@pytest.mark.parametrize("damage", ["missing", "truncated", "altered"])
def test_a_damaged_store_asks_for_all_ids_again(tmp_path: Path, name: str, damage: str) -> None:
    store, path = open_store(tmp_path), tmp_path / name
    announce(store, range(100))
    store.save()
    content = path.read_bytes()
    path.unlink()
    if damage != "missing":
        path.write_bytes(content[:-1] + (bytes([content[-1] ^ 1]) if damage == "altered" else b""))
    assert received(open_store(tmp_path)) == 0


def test_a_former_leader_replaces_the_fingerprints_that_nobody_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fingerprint_store, "FINGERPRINTS_PER_READ_MAX", 3)
    first, second = open_store(tmp_path / "a"), open_store(tmp_path / "b")
    announce(first, range(10))
    copy_store(first, second)
    announce(first, range(10, 15))
    announce(second, range(20, 30))
    assert second.read(first.build_copy_request()).offset == 10
    copy_store(second, first)
    assert received(first) == 20
    assert repeated(announce(first, range(30), sender=1)) == [*range(10), *range(20, 30)]


def test_a_part_of_a_copy_is_ignored_after_the_follower_became_leader(tmp_path: Path) -> None:
    leader, follower = open_store(tmp_path / "a"), open_store(tmp_path / "b")
    announce(leader, [1, 2, 3])
    response = leader.read(request := follower.build_copy_request())
    announce(follower, [4])
    follower.copy(request, response)
    assert (received(follower), repeated(announce(follower, [1, 4], sender=1))) == (1, [1])


def test_a_group_is_current_from_the_end_of_its_journal_until_it_stops_announcing(tmp_path: Path) -> None:
    now_s = 0.0
    store = FingerprintStore(tmp_path, lambda: now_s)
    assert announce(store, [1], is_last=False).current_senders == []
    assert announce(store, [2]).current_senders == [0]
    now_s += SENDER_TIMEOUT_S
    response = announce(store, [3], sender=1)
    assert (list(response.current_senders), sorted(response.senders)) == ([1], [0, 1])
