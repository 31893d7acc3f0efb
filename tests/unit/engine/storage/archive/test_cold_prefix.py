"""Tests archives that refer to cold objects instead of holding their blocks."""

import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
import pytest

from engine.config import ColdHistoryConfig
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive import cold_prefix, reader
from engine.storage.archive.cold_prefix import PREFIX_FILE, ColdObject, list_cold_objects
from engine.storage.archive.manifest import COLD_LOCATION_FILE, ArchiveManifest, read_manifest
from engine.storage.archive.reader import ArchivedJournalReader, scrub_archive
from engine.storage.archive.verify import verify_archive
from engine.storage.archive.writer import open_archive
from engine.storage.cold.cold_storage import ColdStorage
from engine.storage.cold.records import Boundary
from engine.storage.recovery import StoreLimits
from tests.support.storage.archives import CLUSTER, PAGE_BYTES, PART_BYTES, add_all, back_up, page_of, read_blocks
from tests.support.storage.cold_history import move_history
from tests.support.storage.histories import ROOMY, apply_all, change_record, make_records, opened
from tests.support.storage.recoveries import select_ends

RECORDS = make_records(3, 50)
END_OF_TIME_NS = 1 << 63
CUTOVER = change_record(MoveSlots(SlotCutover(0, 1, ((2048, 4095),))))


def with_cold_folder(folder: Path) -> StoreLimits:
    folder.mkdir()
    return ROOMY._replace(cold_storage=ColdStorage(ColdHistoryConfig(str(folder))))


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StateMachine]:
    """Yield a state machine with three cold objects, which it lists in two pages, and a hot end."""
    monkeypatch.setattr(cold_prefix, "PAGE_OBJECTS_MAX", 2)
    with opened(tmp_path / "data", with_cold_folder(tmp_path / "cold")) as machine:
        for first in (0, 10, 20):
            apply_all(machine, RECORDS[first : first + 10])
            move_history(machine)
        apply_all(machine, RECORDS[30:42])
        yield machine


def back_up_hot(folder: Path, machines: Mapping[int, StateMachine]) -> ArchiveManifest:
    with open_archive(folder, CLUSTER, PART_BYTES) as archive:
        for group, machine in machines.items():
            store, settings, objects = machine.store, machine.ledger_state.settings, list[ColdObject]()
            assert settings is not None and store.cold_storage is not None
            while True:
                after = objects[-1].end if objects else Boundary()
                page = list_cold_objects(store.journal, after, settings, store.cold_storage.config)
                objects += page.objects
                if page.hash:
                    break
            archive.group_writer(group).start_after(msgspec.structs.replace(page, objects=tuple(objects)))
        add_all(archive, machines)
        list(archive.seed_new_groups())
        return archive.commit()


def list_blocks(archive: Path, group: int = 0, until_ns: int | None = None) -> list[bytes]:
    return [data for _, data in read_blocks(archive, read_manifest(archive).groups[group], until_ns)]


@pytest.mark.long
def test_backup_that_references_cold_storage_skips_reading_it_and_matches_a_full_backup(
    tmp_path: Path, machine: StateMachine
) -> None:
    (tmp_path / "cold").rename(tmp_path / "moved")
    manifest = back_up_hot(tmp_path / "hot", {0: machine})
    held_bytes = sum(scrub_archive(tmp_path / "hot", manifest))
    with pytest.raises(EngineStopped, match=COLD_LOCATION_FILE) as failure:
        list_blocks(tmp_path / "hot")
    assert failure.value.code is ExitCode.UNREACHABLE
    (tmp_path / "hot" / COLD_LOCATION_FILE).write_text("location: ../moved")
    shutil.copytree(tmp_path / "moved", tmp_path / "cold")
    (complete,) = back_up(tmp_path / "complete", {0: machine}).groups
    assert msgspec.structs.replace(manifest.groups[0], parts=complete.parts, cold=None) == complete
    assert held_bytes < sum(part.bytes for part in complete.parts) / 2
    shutil.rmtree(tmp_path / "cold")
    for header, _ in read_blocks(tmp_path / "complete", complete):
        until_ns = header.timestamp_ns
        assert list_blocks(tmp_path / "hot", 0, until_ns) == list_blocks(tmp_path / "complete", 0, until_ns)
    assert verify_archive(tmp_path / "hot") == verify_archive(tmp_path / "complete")


@pytest.mark.parametrize("log_index", [0, 15, 40])
def test_standby_resumes_from_any_block_of_a_backup_that_references_cold_storage(
    tmp_path: Path, machine: StateMachine, monkeypatch: pytest.MonkeyPatch, log_index: int
) -> None:
    monkeypatch.setattr(reader, "SPAN_BYTES", 5000)
    (group,) = back_up_hot(tmp_path / "hot", {0: machine}).groups
    blocks = [(header, data) for header, data in read_blocks(tmp_path / "hot", group) if header.log_index > log_index]
    journal, received = ArchivedJournalReader(tmp_path / "hot", 0, log_index), list[bytes]()
    for until_ns in (blocks[3][0].timestamp_ns, END_OF_TIME_NS):
        while span := journal.next_span(group, until_ns):
            received += (block.data for block in span.packed_blocks())
        assert received == [data for header, data in blocks if header.timestamp_ns <= until_ns]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("damage", ["flipped", "deleted", "list"])
def test_backup_verification_names_the_corrupt_cold_storage_object_or_object_list(
    tmp_path: Path, machine: StateMachine, damage: str
) -> None:
    back_up_hot(tmp_path / "hot", {0: machine})
    path = tmp_path / "hot/group-0" / PREFIX_FILE if damage == "list" else max((tmp_path / "cold").rglob("*.zst"))
    if damage == "deleted":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:-1] + b"?")
    with pytest.raises(EngineStopped, match=path.name) as failure:
        verify_archive(tmp_path / "hot")
    assert failure.value.code is ExitCode.DATA_DAMAGED


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("text", ["", "location: [", "location: s3://bucket/without-an-endpoint"])
def test_backup_with_an_invalid_cold_storage_location_fails_with_a_config_error(
    tmp_path: Path, machine: StateMachine, text: str
) -> None:
    back_up_hot(tmp_path / "hot", {0: machine})
    (tmp_path / "hot" / COLD_LOCATION_FILE).write_text(text)
    with pytest.raises(EngineStopped, match=COLD_LOCATION_FILE) as failure:
        list_blocks(tmp_path / "hot")
    assert failure.value.code is ExitCode.CONFIG_INVALID


@pytest.mark.long
def test_backup_is_rejected_if_its_cold_storage_objects_do_not_chain_to_its_own_blocks(
    tmp_path: Path, machine: StateMachine
) -> None:
    (group,) = back_up_hot(tmp_path / "hot", {0: machine}).groups
    prefix = cold_prefix.read_prefix(tmp_path / "hot", group)
    shorter = cold_prefix.write_prefix(tmp_path / "hot", 0, msgspec.structs.replace(prefix, objects=prefix.objects[:2]))
    assert group.cold is not None
    cold = msgspec.structs.replace(group.cold, digest=shorter.digest)
    with pytest.raises(EngineStopped, match="do not match the history"):
        list(read_blocks(tmp_path / "hot", msgspec.structs.replace(group, cold=cold)))


def test_restore_refuses_a_time_in_cold_history_that_clock_skew_made_inconsistent(
    tmp_path: Path, machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = back_up_hot(tmp_path / "hot", {0: machine})
    time_ns = [header.timestamp_ns for header, _ in read_blocks(tmp_path / "hot", manifest.groups[0])][5]
    span = time_ns, time_ns + 10
    monkeypatch.setattr(reader, "list_inconsistent_periods", lambda blocks: [span] * (6 in blocks.log_indexes))
    assert list_blocks(tmp_path / "hot", 0, time_ns - 1) and list_blocks(tmp_path / "hot", 0, span[1])
    with pytest.raises(EngineStopped, match="clocks were too far apart"):
        list_blocks(tmp_path / "hot", 0, time_ns)
    assert select_ends(tmp_path / "hot", manifest, {}, time_ns) == {0: 6}, "a restore follows dependencies instead"


def test_backup_of_a_new_group_shares_the_cold_storage_history_of_its_source_group(
    tmp_path: Path, machine: StateMachine
) -> None:
    apply_all(machine, [CUTOVER])
    source, added = back_up_hot(tmp_path / "hot", {0: machine}).groups
    assert (added.cold, added.path, added.hash) == (source.cold, (0, 1), source.hash)
    assert list_blocks(tmp_path / "hot", 1) == list_blocks(tmp_path / "hot", 0)


def test_backup_must_include_a_group_whose_resharding_cutover_is_already_in_cold_storage(
    tmp_path: Path, machine: StateMachine
) -> None:
    apply_all(machine, [CUTOVER])
    cutover_ns = machine.ledger_state.last_timestamp_ns
    apply_all(machine, RECORDS[42:])
    move_history(machine)
    store, settings = machine.store, machine.ledger_state.settings
    assert settings is not None and store.cold_storage is not None
    first_page = list_cold_objects(store.journal, Boundary(), settings, store.cold_storage.config)
    page = list_cold_objects(store.journal, first_page.objects[-1].end, settings, store.cold_storage.config)
    with open_archive(tmp_path / "hot", CLUSTER, PART_BYTES) as archive:
        archive.group_writer(0).start_after(page)
        assert archive.groups == {0, 1} and not list(archive.seed_new_groups())
        (added := archive.group_writer(1)).start_after(page)
        assert (added.archived.path, added.archived.own_ns, archive.has_group(1)) == ((0, 1), cutover_ns, False)
        added.add(page_of(machine, added.cursor, 100 * PAGE_BYTES))
        assert archive.has_group(1)
