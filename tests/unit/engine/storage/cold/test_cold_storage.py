"""Tests that cold storage is never trusted, and that a store refuses to work without the history that it dropped."""

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import ColdHistoryConfig, parse_config
from engine.exit_codes import EngineStopped, ExitCode, JournalDamaged
from engine.storage.checkpoint import delete_checkpoint
from engine.storage.cold.chunks import pack_object
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.records import PIECE_BYTES, Boundary, Chunk, ReleaseCopies, split_into_pieces
from engine.storage.environment import data_file_bytes
from engine.storage.verify.verify import verify
from tests.support.clusters.running_node import cluster
from tests.support.storage.cold_history import (
    Behavior,
    MemoryObjects,
    apply_cold,
    drop_released,
    move_history,
    write_object,
)
from tests.support.storage.histories import ROOMY, TINY, apply_all, make_records, opened
from tests.support.storage.journal_scans import read_stored_blocks

PROBLEMS = {"fails": "503 Slow Down", "lies": "is damaged in the", "forgets": "is missing"}


@pytest.fixture
def objects(tmp_path: Path) -> MemoryObjects:
    """Fill the store in `tmp_path`, and move its history to the returned objects."""
    objects = MemoryObjects()
    with opened(tmp_path, TINY._replace(cold_storage=objects.connect())) as machine:
        apply_all(machine, make_records(1, 30))
        move_history(machine)
    return objects


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("behavior", PROBLEMS)
def test_local_journal_blocks_are_kept_until_leader_and_replica_verify_the_cold_storage_copy(
    tmp_path: Path, behavior: Behavior
) -> None:
    objects = MemoryObjects()
    with opened(tmp_path, TINY._replace(cold_storage=objects.connect())) as machine:
        apply_all(machine, make_records(1, 30))
        journal, objects.behavior = machine.store.journal, behavior
        with pytest.raises(ColdStorageFailed):
            write_object(machine)
        objects.repair()
        addition, release = write_object(machine)
        apply_cold(machine, addition)
        state = machine.store.cold.state
        apply_cold(machine, addition)
        assert machine.store.cold.state == state, "a repeated record has no effect"
        drop_released(machine)
        apply_cold(machine, release)
        objects.behavior = behavior
        with pytest.raises(ColdStorageFailed, match=PROBLEMS[behavior]):
            drop_released(machine)
        assert next(read_stored_blocks(journal))[0] == (0, 1)
        objects.repair()
        drop_released(machine)
        assert next(read_stored_blocks(journal))[0] > state.end


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("behavior", PROBLEMS)
def test_verify_names_the_cold_storage_object_that_it_cannot_read(
    tmp_path: Path, objects: MemoryObjects, behavior: Behavior
) -> None:
    objects.behavior = behavior
    with pytest.raises(EngineStopped, match=f"{min(objects.objects)}.*{PROBLEMS[behavior]}") as failure:
        verify(tmp_path, cold_storage=objects.connect())
    assert failure.value.code is (ExitCode.UNREACHABLE if behavior == "fails" else ExitCode.DATA_DAMAGED)


@pytest.mark.usefixtures("objects")
def test_store_whose_history_was_archived_refuses_to_open_without_cold_storage_config(tmp_path: Path) -> None:
    with pytest.raises(EngineStopped, match="has no `cold_history` section"), opened(tmp_path):
        pass
    with pytest.raises(EngineStopped, match="--config"):
        verify(tmp_path)


def test_the_id_index_and_the_checkpoint_are_rebuilt_from_cold_history(tmp_path: Path, objects: MemoryObjects) -> None:
    limits = TINY._replace(cold_storage=objects.connect())
    with opened(tmp_path, limits) as machine:
        accounts = machine.ledger_state.account_rows().tolist()
        machine.store.runs.delete_all()
        delete_checkpoint(machine.store)
    objects.behavior = "fails"
    with pytest.raises(EngineStopped, match="state needs the whole journal"), opened(tmp_path, limits):
        pass
    objects.repair()
    with opened(tmp_path, limits) as machine:
        assert machine.ledger_state.account_rows().tolist() == accounts
        machine.close()
    assert verify(tmp_path, cold_storage=limits.cold_storage).head == machine.head


def test_journal_blocks_are_kept_locally_until_startup_recovery_no_longer_needs_them(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 5))
        machine.save()
        assert not machine.persist_past(1)
        for _ in range(4):
            machine.save()
        assert machine.persist_past(1)


def test_shrink_command_reduces_the_data_file_and_keeps_the_store_valid(tmp_path: Path, objects: MemoryObjects) -> None:
    old_bytes, head = data_file_bytes(tmp_path / "store"), verify(tmp_path, cold_storage=objects.connect()).head
    with opened(tmp_path, TINY._replace(cold_storage=objects.connect())):
        assert "another process has" in str(CliRunner().invoke(posting_engine, ["shrink", str(tmp_path)]).exception)
    assert CliRunner().invoke(posting_engine, ["shrink", str(tmp_path)]).exit_code == 0
    assert data_file_bytes(tmp_path / "store") < old_bytes
    assert verify(tmp_path, cold_storage=objects.connect()).head == head


@pytest.mark.long
def test_cold_storage_read_cache_keeps_the_newest_chunks_within_its_size_limit(
    tmp_path: Path, objects: MemoryObjects
) -> None:
    storage = objects.connect(cache_bytes_max=3000)
    with opened(tmp_path, TINY._replace(cold_storage=storage)) as machine:
        catalog = machine.store.cold
        chunks = [catalog.find_chunk(position) for position in range(catalog.hot_start.position)]
    objects.reads = 0
    for chunk in chunks:
        storage.fetch([chunk])
    assert objects.reads == len(set(chunks))
    assert 0 < storage.cached_bytes <= 3000 < storage.fetched_bytes
    assert storage.get_cached(chunks[0]) is None


def test_large_cold_storage_chunk_is_rehydrated_from_several_log_records_until_evicted(tmp_path: Path) -> None:
    data = np.random.default_rng(1).bytes(2 * PIECE_BYTES + 1)
    chunk = Chunk("large", 0, len(data), bytes(32), Boundary(), Boundary(1, 1), 0)
    with opened(tmp_path) as machine:
        apply_all(machine, make_records(1, 0))
        for piece in split_into_pieces(chunk, data):
            assert machine.store.cold.read_thawed(chunk) is None
            apply_cold(machine, piece)
        machine.save()
        assert sum(len(block) for _, block in machine.store.journal.raw_blocks_after(0, -1)) < PIECE_BYTES
    with opened(tmp_path) as machine:
        assert machine.store.cold.read_thawed(chunk) == data
        apply_cold(machine, ReleaseCopies(Boundary(), machine.applied_index))
        machine.save()
        assert machine.store.cold.read_thawed(chunk) is None


def test_corrupt_journal_block_is_not_packed_into_a_cold_storage_object(tmp_path: Path) -> None:
    with opened(tmp_path) as machine:
        apply_all(machine, make_records(1, 5))
        machine.save()
        blocks = [bytearray(block) for _, block in machine.store.journal.raw_blocks_after(0, -1)]
    blocks[1][-1] ^= 1
    with pytest.raises(JournalDamaged, match="at position 1 is damaged"):
        pack_object(map(memoryview, blocks), Boundary(), 1000, "test")


def test_missing_cold_storage_object_counts_as_corruption_but_a_missing_folder_as_an_outage(tmp_path: Path) -> None:
    for folder, problem_count in ((tmp_path, 1), (tmp_path / "unmounted", 0)):
        storage = ColdStorage(ColdHistoryConfig(str(folder)))
        with pytest.raises(ColdStorageFailed):
            storage.read_back([Chunk("lost", 0, 1, bytes(32), Boundary(), Boundary(1, 1), 0)])
        assert len(storage.list_problems()) == problem_count


def test_cold_storage_write_fails_instead_of_creating_a_missing_root_folder(tmp_path: Path) -> None:
    with pytest.raises(ColdStorageFailed, match="create or mount it"):
        ColdStorage(ColdHistoryConfig(str(tmp_path / "unmounted"))).write_verified("group/object", b"data")
    assert not any(tmp_path.iterdir())


def test_s3_cold_storage_requires_aws_credentials_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    with pytest.raises(EngineStopped, match="set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"):
        ColdStorage(ColdHistoryConfig("s3://history", endpoint="http://127.0.0.1:1"))


@pytest.mark.parametrize(
    "settings",
    [
        *({"location": location} for location in ("", "gs://bucket", "s3://", "s3://bucket/../up", "~/cold")),
        {"endpoint": "http://127.0.0.1:9000"},
        {"endpoint": "127.0.0.1:9000", "location": "s3://bucket"},
        {"endpoint": None, "location": "s3://bucket"},
        {"hot_days": -1},
        {"hot_days": float("nan")},
        {"move_rows_min": 0},
    ],
    ids=str,
)
def test_cold_storage_config_error_names_the_invalid_setting(tmp_path: Path, settings: dict[str, Any]) -> None:
    config = msgspec.to_builtins(cluster(tmp_path)) | {"cold_history": {"location": "cold"} | settings}
    with pytest.raises(EngineStopped, match=f"cold_history: {next(iter(settings))} "):
        parse_config(msgspec.yaml.encode(config), folder=tmp_path)
