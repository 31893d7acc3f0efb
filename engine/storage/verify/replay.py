"""Replays a whole journal for a verification, whether that journal is in a store or in an archive."""

from collections.abc import Callable, Generator, Iterable
from contextlib import closing

from engine.core.ledger_state import LedgerState
from engine.progress import ProgressDisplay
from engine.storage.apply.block_replay import replay_span
from engine.storage.journal.block_span import BlockSpan
from engine.storage.store import StoreRole
from engine.storage.verify.outcomes import OutcomeChecker
from engine.storage.verify.scratch import open_scratch


def replay_and_check(
    ledger_state: LedgerState,
    role: StoreRole,
    read_spans: Callable[[], Iterable[BlockSpan]],
    row_count: int,
    outcomes: bool,
    show_progress: ProgressDisplay,
) -> Generator[BlockSpan]:
    """Replay a journal into an empty ledger state, and yield each span after it is replayed.

    If `outcomes` is true, the journal is read twice, and the reference model must reproduce every row and the final
    state. Raises `EngineStopped`. Close the generator if you stop early.
    """

    def read_with_progress(action: str) -> Generator[BlockSpan]:
        with show_progress(f"{action} group {(role.group, *role.becomes)[-1]}", row_count, "rows") as advance:
            for span in read_spans():
                yield span
                advance(span.end_position - span.first_position)

    with (
        open_scratch() as scratch,
        closing(read_with_progress("sorting the ids of")) as first_pass,
        closing(read_with_progress("verifying")) as spans,
    ):
        checker = OutcomeChecker(role, scratch, first_pass) if outcomes else None
        for span in spans:
            if checker is not None:
                checker.check(span)
            replay_span(ledger_state, span)
            yield span
        if checker is not None:
            checker.compare_final_state(ledger_state)
