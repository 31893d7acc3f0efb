"""Resolves the references that commits, releases and reversals inherit from their original transfers.

A dependent transfer without a reference inherits that of its original. If the original is a commit without a reference,
both inherit the reservation's. Nothing is stored for this, so a retry is still compared with the fields that the caller
sent, and every stored transfer inherits.
"""

from functools import partial

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.kernel.open_transactions import PLAN
from engine.core.formats.records import (
    FOLLOWED,
    ID,
    LAST_WORD,
    REFERENCE,
    Kind,
    Words,
    extract_kinds,
)
from engine.core.formats.texts import may_have_text
from engine.core.formats.words import LOW_16_MASK
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE, read_texts_by_key
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import OpenReferences
from engine.storage.reading.payment_ids import ORIGINALS_MAX, read_originals
from engine.storage.views.index.search_index import concatenate_ranges
from engine.storage.views.queries.dependents import is_dependent, lacks_reference
from postingengine.v1.posting_service_pb2 import ListEntriesResponse


async def read_inherited_references(
    replica: Replica, rows: Words, positions: npt.NDArray[np.uint64], deadline_s: float
) -> dict[int, bytes]:
    """Return the 16-byte references that journal rows inherit, by row index. Raises `CallFailed`.

    `rows` has shape (n, 16), and `positions` holds their journal positions. Rows that inherit nothing are omitted.
    """
    references, dependent_indexes = dict[int, bytes](), np.flatnonzero(is_dependent(rows))
    for start_index in range(0, len(dependent_indexes), IDS_PER_JOB_MAX):
        indexes = dependent_indexes[start_index : start_index + IDS_PER_JOB_MAX]
        job = partial(_find_references, replica, rows[indexes], positions[indexes])
        found = await replica.read(CURRENT_STATE, deadline_s, job, is_short=len(indexes) <= SHORT_IDS_MAX)
        references |= {int(indexes[index]): found[index].tobytes() for index in np.flatnonzero(found.any(axis=1))}
    return references


async def fill_in_inherited_references(
    replica: Replica, page: ListEntriesResponse, rows: Words, positions: npt.NDArray[np.uint64], deadline_s: float
) -> None:
    """Give each statement entry the reference that it inherits, given the entries' journal rows and positions.

    An entry keeps its own description. Raises `CallFailed`.
    """
    references = await read_inherited_references(replica, rows, positions, deadline_s)
    keys = {reference for reference in references.values() if may_have_text(reference)}
    texts = await read_texts_by_key(replica, keys, deadline_s)
    for index, reference in references.items():
        entry = page.entries[index]
        entry.reference, entry.reference_inherited = reference, True
        entry.reference_text = texts[reference].reference_text if reference in texts else ""


def find_chains_with_own_originals(machine: StateMachine, until_ns: int) -> OpenReferences:
    """Return the open chains, prepared up to `until_ns`, in which a leg depends on another leg.

    A search by reference must wait for them, because it cannot reach such a leg while the original is only prepared and
    is therefore missing from the search index. Runs on the apply thread.
    """
    waiting = machine.open_queries.find_waiting(until_ns)
    leg_counts = (machine.ledger_state.tables.transactions[waiting[:, 0], PLAN] & LOW_16_MASK).astype(np.int64)
    chains: OpenReferences = waiting[leg_counts > 1]
    leg_counts = leg_counts[leg_counts > 1]
    if not len(chains):
        return chains
    rows = machine.store.journal.rows_at(concatenate_ranges(chains[:, 1], chains[:, 1] + leg_counts).astype(np.uint64))
    has_own_original = is_dependent(rows) & np.isin(rows[:, FOLLOWED], rows[:, ID])
    has_own_original &= np.isin(rows[:, FOLLOWED + 1], rows[:, ID + 1])
    indexes: npt.NDArray[np.int64] = np.unique(np.repeat(np.arange(len(chains)), leg_counts)[has_own_original])
    return chains[indexes]


def _find_references(replica: Replica, rows: Words, positions: npt.NDArray[np.uint64]) -> Words:
    """Return the reference that each dependent transfer inherits, or zeros, shape (n, 2). Runs on the apply thread."""
    machine, references = replica.machine, np.zeros((len(rows), 2), np.uint64)
    indexes = np.flatnonzero(lacks_reference(machine.store.texts.restore_references(rows)))
    rows, positions = rows[indexes], positions[indexes]
    for _ in range(ORIGINALS_MAX):
        if not len(indexes):
            break
        found_indexes, rows, positions = read_originals(machine, rows, positions)
        indexes, rows = indexes[found_indexes], machine.store.texts.restore_references(rows)
        references[indexes] = rows[:, REFERENCE : REFERENCE + 2]
        continues = lacks_reference(rows) & (extract_kinds(rows[:, LAST_WORD]) == Kind.COMMIT)
        indexes, rows, positions = indexes[continues], rows[continues], positions[continues]
    return references
