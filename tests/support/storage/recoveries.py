"""Restores archives of in-process stores, and finishes the transactions that are open afterwards."""

import copy
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from engine.storage.archive.books import read_books, require_balanced_books
from engine.storage.archive.manifest import ArchiveManifest
from engine.storage.archive.rebuild import advance_store
from engine.storage.archive.tail import TailRecord, Tails
from engine.storage.folder import open_folder
from engine.storage.recovery import open_state_machine
from engine.storage.sums.balance_check import find_balance_problems, summarize_group
from operations.backups.selection import Selection, select_records
from tests.support.storage.histories import ROOMY, kill
from tests.support.storage.step_histories import World, identity_of


def build_tail(records: Sequence[bytes], after_index: int) -> tuple[TailRecord, ...]:
    """Return log records as the tail that follows a log index."""
    return tuple(TailRecord(index, 1, record) for index, record in enumerate(records, after_index + 1))


def select(archive: Path, manifest: ArchiveManifest, tails: Tails, at_ns: int | None = None) -> Selection:
    """Select the records to restore, as the commands do."""
    with TemporaryDirectory(dir=archive.parent) as folder:
        return select_records(archive, manifest, tails, at_ns, Path(folder), {}, ROOMY)


def select_ends(archive: Path, manifest: ArchiveManifest, tails: Tails, at_ns: int | None = None) -> dict[int, int]:
    """Return the last log index that a restore keeps in each group."""
    return {group: limit.end_index for group, limit in select(archive, manifest, tails, at_ns).limits.groups.items()}


@contextmanager
def restored_world(
    original: World, archive: Path, manifest: ArchiveManifest, tails: Tails, selection: Selection
) -> Iterator[World]:
    """Yield a copy of a world on restored stores whose books have passed the check."""
    with TemporaryDirectory(dir=archive.parent) as root, ExitStack() as stack:
        machines, books = [], []
        for group in manifest.groups:
            number, limits = group.group, selection.limits
            folder = stack.enter_context(open_folder(Path(root) / str(number), identity_of(number)))
            advance_store(folder, archive, group, tails.get(number, ()), limits.groups[number].end_index, ROOMY)
            books.append(read_books(folder, number, limits.open_decisions, ROOMY))
            machines.append(open_state_machine(folder, number, ROOMY)[0])
            stack.callback(kill, machines[-1])
        require_balanced_books(books)
        restored = copy.copy(original)
        restored.machines, restored.states, restored.late = machines, {}, []
        restored.logs = [[] for _ in machines]
        yield restored


def require_atomic_recovery(world: World) -> None:
    """Finish all open transactions as the recovery workers would, and check that no money is left between groups."""
    for _ in range(3):  # A transaction can wait for another one.
        for group, machine in enumerate(world.machines):
            for entry in machine.open_queries.list_open_transactions(-1, 1000):
                world.states.setdefault(entry.stored_state.transaction.transaction_id, {})[group] = entry.stored_state
                world.recover(group, entry.stored_state)
    assert not any(machine.ledger_state.open_transaction_count for machine in world.machines)
    assert find_balance_problems(summarize_group(machine.ledger_state) for machine in world.machines) == []
