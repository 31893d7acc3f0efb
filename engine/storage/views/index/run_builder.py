"""Builds all sections of a view run, from the tail or from the journal."""

import contextlib
from collections.abc import Callable

from engine.core.ledger_state import LedgerState
from engine.exit_codes import ExitCode, require
from engine.storage.journal.journal import Journal
from engine.storage.journal.texts import StoredTexts
from engine.storage.views.index.block_rows import describe_spans
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.run import RunSection, RunSections, build_run
from engine.storage.views.index.run_list import SEARCH_INDEX_VERSION, ViewRunInfo
from engine.storage.views.index.short_amounts import pack_short_amounts
from engine.storage.views.index.tail import ViewsTail
from engine.storage.views.index.text_index import ViewsTailWithTexts


def make_run(
    tail: ViewsTail, last_ns: int, pause: Callable[[], None] = lambda: None, *, stores_amounts: bool = False
) -> tuple[ViewRunInfo, RunSections]:
    """Convert the in-memory part of the statement and search indexes into an immutable run that can be stored.

    `last_ns` is the timestamp of its last journal row. `pause` is called between steps. `stores_amounts` adds the
    section `SHORT_AMOUNTS`.
    """
    movements = tail.snapshot_movements()
    value_bounds, booking_bounds = (_time_bounds(times) for times in (movements.value_ns, movements.booked_ns))
    search_entries = tail.snapshot_search_entries()
    bounds = *value_bounds, last_ns, *booking_bounds
    run = ViewRunInfo(tail.first_position, tail.end_position, *bounds, SEARCH_INDEX_VERSION, search_entries.first_ns())
    words, times = search_entries.sorted_by_hash()
    pause()
    sections = build_run(movements, pause, tail.is_system_owned)
    sections[RunSection.MENTIONS], sections[RunSection.MENTION_TIMES] = words, times
    if stores_amounts:
        pause()
        row_count = run.end_position - run.first_position
        sections[RunSection.SHORT_AMOUNTS] = pack_short_amounts(movements, sections, row_count)
    return run, sections


def rebuild_run(
    run: ViewRunInfo, journal: Journal, texts: StoredTexts, ledger_state: LedgerState, *, stores_amounts: bool = False
) -> tuple[ViewRunInfo, RunSections]:
    """Build a stored run again from the journal. Raises `EngineStopped(CHECK_FAILED)` if an account is unknown."""
    tail, last_ns = ViewsTailWithTexts(run.first_position, texts), 0
    with contextlib.closing(journal.spans_from(run.first_position, run.end_position, needs_hashes=False)) as spans:
        for block in describe_spans(spans, ledger_state):
            if block.header.row_count:
                message = (
                    f"a block from position {block.header.first_position} on names an unknown account: run `verify` on "
                    "this replica"
                )
                require(tail.append(block, ledger_state), ExitCode.CHECK_FAILED, message)
                last_ns = block.last_ns
    return make_run(tail, last_ns, stores_amounts=stores_amounts)


def _time_bounds(times: U64Array) -> tuple[int, int]:
    return (int(times.min()), int(times.max())) if len(times) else (0, 0)
