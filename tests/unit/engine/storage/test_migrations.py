"""Tests that opening a folder of an earlier release converts its derived data, also across crashes and outages."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

import tests.release
from engine.config import load_config
from engine.peer.v1.peer_service_pb2 import BlockBoundary, ComparedIds, ReadReusedIdsResponse, SuspectedIds
from engine.storage.cold.cold_storage import open_cold_storage
from engine.storage.folder import FINDINGS_FILE, open_existing
from engine.storage.recovery import StoreLimits, open_state_machine
from engine.storage.views.index.run_store import ViewStore
from tests.support.storage.tampering import database

UPDATES_SECTION = 255


class Crash(BaseException):
    """The process ends here."""


def unpack_replica(release: str, target: Path) -> Path:
    shutil.unpack_archive(Path(tests.release.__file__).with_name(f"{release}.tar.xz"), target)
    return target / "folder" / "group-1" / "a"


def open_and_close(replica: Path) -> None:
    limits = StoreLimits(cold_storage=open_cold_storage(load_config(replica.parents[1] / "cluster.yml")))
    with open_existing(replica) as folder, closing(open_state_machine(folder, 1, limits)[0]):
        pass


def read_views(replica: Path) -> dict[bytes, bytes]:
    with database(replica, b"entries", "views") as cursor:
        return dict(iter(cursor))


def is_updates_key(key: bytes) -> bool:
    return key[0] == 0 and key[-1] == UPDATES_SECTION


@pytest.mark.parametrize("kept_count", [0, 1], ids=["upgraded", "rolled-back"])
def test_account_updates_equal_those_of_a_later_release_after_a_crash_at_every_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kept_count: int
) -> None:
    replica = unpack_replica("fifth", tmp_path)
    expected, write = read_views(replica), ViewStore.write_account_updates
    deleted_keys = list(filter(is_updates_key, expected))[kept_count:]
    with database(replica, b"entries", "views") as cursor:
        for key in deleted_keys:
            cursor.pop(key)

    def write_and_crash(*arguments: object) -> None:
        write(*arguments)
        raise Crash

    monkeypatch.setattr(ViewStore, "write_account_updates", write_and_crash)
    for _ in deleted_keys:
        with pytest.raises(Crash):
            open_and_close(replica)
    open_and_close(replica)
    assert len(deleted_keys) > 2 and read_views(replica) == expected


def test_cold_runs_get_their_account_updates_and_keep_everything_else(tmp_path: Path) -> None:
    replica = unpack_replica("fourth", tmp_path)
    before = read_views(replica)
    open_and_close(replica)
    after = read_views(replica)
    assert sum(map(is_updates_key, after)) == 4
    assert {key: value for key, value in after.items() if not is_updates_key(key)} == before


def test_replica_starts_without_its_views_if_their_conversion_cannot_fetch_cold_history(tmp_path: Path) -> None:
    replica = unpack_replica("fourth", tmp_path)
    shutil.rmtree(tmp_path / "folder" / "cold")
    open_and_close(replica)
    assert not any((replica / "views").iterdir())


def test_fingerprints_of_an_earlier_release_are_deleted(tmp_path: Path) -> None:
    replica = unpack_replica("seventh", tmp_path)
    assert any(replica.glob("id-fingerprints*"))
    open_and_close(replica)
    assert not any(replica.glob("id-fingerprints*"))


def test_search_for_reused_ids_resumes_at_a_range_that_an_earlier_release_had_not_looked_up(tmp_path: Path) -> None:
    start, end = BlockBoundary(position=10, log_index=4), BlockBoundary(position=20, log_index=8)
    suspected = {0: SuspectedIds(start=start, end=end), 2: SuspectedIds(start=end, end=end)}
    compared = [ComparedIds(group=group, position=30, log_index=9) for group in (0, 2, 3)]
    path = unpack_replica("seventh", tmp_path) / FINDINGS_FILE
    path.write_bytes(ReadReusedIdsResponse(compared=compared, suspected=suspected, found=7).SerializeToString())
    open_and_close(path.parent)
    compared[0] = ComparedIds(group=0, position=10, log_index=4)
    assert ReadReusedIdsResponse.FromString(path.read_bytes()) == ReadReusedIdsResponse(compared=compared, found=7)
