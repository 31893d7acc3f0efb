"""The table of the kinds of writes, and the functions that create a write of each kind.

The stages in `leader` know a kind only through its row. To add a kind, add a row to `KINDS` and a `wrap_*` function.
A new `RecordKind` also needs a case in `engine.storage.apply.record_applier`, and a format version behind the upgrade
gate. Id claims and payment entries are the simplest kinds, so their functions are in this module.
"""

import dataclasses
from itertools import islice
from math import inf
from typing import Final, TypeAlias, cast

import numpy as np

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.cross_group.id_claims import CLAIM_BYTES, ClaimResults, decode_claims
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_checks import scan_steps
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import CLAIMS_VERSION, FORMAT_VERSION, RUN_RULES, STORED_PAYMENT_RULES, RecordKind
from engine.core.formats.records import RECORD_BYTES, Words, as_words
from engine.core.ledger_state import LedgerState
from engine.core.payment_log import Entry, PaymentLogResults, encode_entries
from engine.rpc.faults import CallFailed, Reason, invalid, stale_placement
from engine.service.pipeline import steps, texts, transfers
from engine.service.pipeline.steps import Runs, Steps
from engine.service.pipeline.texts import TextItems
from engine.service.pipeline.transfers import Transfers
from engine.service.pipeline.write import Caller, Packed, Slice, Write, WriteKind, WriteQueue
from engine.storage.apply.record_applier import Results
from engine.storage.journal.step_rows import read_remote_times

PAYLOAD_BYTES_TARGET: Final = 256 << 10
"""The size at which a record of id claims or of payment entries is full."""
PAYLOAD_QUEUE_BYTES_MAX: Final = 16 << 20
TEXT_QUEUE_BYTES_MAX: Final = 32 << 20
"""Texts never count as new work, so their queue takes twice this size."""
_ONLY_RESERVE: Final = 1 << Step.RESERVE
_ENGINE: Final = Caller("", 1)

Claims: TypeAlias = Write[bytes, ClaimResults | None]
PaymentEntries: TypeAlias = Write[list[Entry], list[bytes]]


def validate_claims(write: Claims, state: LedgerState) -> None:
    """Raise `CallFailed` if the claims are malformed, or if a placement has routed them to the wrong group."""
    if len(write.items) % CLAIM_BYTES or not 0 < write.count <= BATCH_TRANSFERS_MAX:
        message = (
            f"a request to check ids for uniqueness must hold 1 to {BATCH_TRANSFERS_MAX} claims of {CLAIM_BYTES} "
            f"bytes; got {len(write.items)} bytes; check that the router and this node run the same release"
        )
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="claims"))
    if write.caller.epoch is not None and not state.owns_ids(decode_claims(write.items)):
        message = "another group checks the uniqueness of these ids; retry with the current map of accounts to groups"
        raise CallFailed(stale_placement(message))


def _fill_whole_writes(queue: WriteQueue) -> list[Slice]:
    slices, room_bytes = list[Slice](), PAYLOAD_BYTES_TARGET
    while room_bytes > 0 and (write := queue.peek()):
        room_bytes -= write.queued_bytes
        slices.append(queue.take(write, write.count, write.queued_bytes))
    return slices


def _store_claim_results(slices: list[Slice], results: Results) -> None:
    (conflicts, stored, is_first), end = cast(ClaimResults, results), 0
    for piece in slices:
        start, end = end, end + piece.count
        own_stored = stored[(start <= stored) & (stored < end)] - start if len(stored) else stored
        piece.write.results = ClaimResults(conflicts[start:end].copy(), own_stored, is_first[start:end].copy())


def _pack_payment_entries(slices: list[Slice]) -> Packed:
    return Packed((), encode_entries([entry for piece in slices for entry in piece.write.items]), [])


def _store_payment_results(slices: list[Slice], results: Results) -> None:
    values = iter(cast(PaymentLogResults, results).values)
    for piece in slices:
        piece.write.results = list(islice(values, piece.count))


TRANSFERS: Final = WriteKind(
    noun="transfers",
    record_kind=RecordKind.EVENTS,
    bytes_max=lambda limits: limits.admission_queue_bytes_max,
    bytes_target=lambda queue: queue.target_rows * RECORD_BYTES,
    validate=transfers.validate_transfers,
    select_new_rows=lambda write, _: as_words(write.items),
    fill=transfers.fill_transfers,
    pack=transfers.pack_transfers,
    respond=transfers.store_transfer_results,
    is_urgent=transfers.is_live,
    view_rows=lambda write: as_words(write.items),
    fails_by_item=True,
    has_outcomes=lambda write: bool(transfers.view_results(write)["outcome"].any()),
)
MARKED: Final = dataclasses.replace(
    TRANSFERS,
    noun="transfers of split accounts",
    bytes_target=lambda _: 0,
    fill=transfers.fill_marked,
    is_urgent=lambda *_: False,
    outlasts_deadline=True,
)
STEPS: Final = WriteKind(
    noun="steps",
    record_kind=RecordKind.STEPS,
    bytes_max=lambda limits: limits.step_queue_bytes_max,
    bytes_target=steps.compute_step_target,
    select_new_rows=steps.select_opening_rows,
    fill=steps.fill_steps,
    pack=steps.pack_steps,
    respond=steps.store_step_responses,
    view_rows=lambda write: write.items.record,
    list_remote_times=lambda write: read_remote_times(write.items.record),
)
RUNS: Final = dataclasses.replace(
    STEPS,
    version=RUN_RULES,
    bytes_target=steps.compute_run_target,
    select_new_rows=steps.select_prepared_rows,
    fill=steps.fill_runs,
    pack=steps.pack_runs,
    respond=steps.store_run_results,
    list_remote_times=lambda write: write.items.record.list_remote_times(),
)
CLAIMS: Final = WriteKind(
    noun="id claims",
    record_kind=RecordKind.CLAIMS,
    version=CLAIMS_VERSION,
    bytes_max=lambda _: PAYLOAD_QUEUE_BYTES_MAX,
    bytes_target=lambda _: PAYLOAD_BYTES_TARGET,
    validate=validate_claims,
    fill=_fill_whole_writes,
    pack=lambda slices: Packed((), b"".join([piece.write.items for piece in slices]), []),
    respond=_store_claim_results,
)
PAYMENTS: Final = WriteKind(
    noun="terms and plans of payments",
    record_kind=RecordKind.PAYMENTS,
    version=STORED_PAYMENT_RULES,
    bytes_max=lambda _: PAYLOAD_QUEUE_BYTES_MAX,
    bytes_target=lambda _: PAYLOAD_BYTES_TARGET,
    needs_newest_version=lambda _: True,
    fill=_fill_whole_writes,
    pack=_pack_payment_entries,
    respond=_store_payment_results,
)
TEXTS: Final = WriteKind(
    noun="descriptions and metadata",
    record_kind=RecordKind.TEXTS,
    version=FORMAT_VERSION,
    bytes_max=lambda _: TEXT_QUEUE_BYTES_MAX,
    bytes_target=lambda _: 0,
    fill=texts.fill_texts,
    pack=texts.pack_texts,
)

KINDS: Final = (MARKED, STEPS, RUNS, CLAIMS, PAYMENTS, TRANSFERS, TEXTS)
"""All kinds, in the order in which their records are proposed. Texts go with or before the next record instead.

Marked transfers go first, because a recall is holding money for them. Steps and runs release reserved money.
"""


def wrap_marked(rows: Words, caller: Caller, deadline_s: float, marks: bytes = b"") -> Transfers:
    """Return a write of rows, shape (n, 16), that go ahead of other transfers, with any encoded account marks."""
    write = transfers.wrap_rows(MARKED, np.ascontiguousarray(rows), caller, deadline_s, caller.texts)
    write.marks = marks
    return write


def wrap_steps(record: StepRecord, caller: Caller, deadline_s: float, marks: bytes = b"") -> Steps:
    """Return a write of valid two-phase commit steps, with any encoded account marks."""
    scan, count, row_count = scan_steps(record), len(record.steps), len(record.rows)
    is_batched = scan.are_single and not len(record.amounts) and scan.break_count <= count // steps.STEPS_PER_BREAK_MIN
    sizes = count, row_count, record.steps.nbytes + steps.ROW_BYTES * row_count + record.amounts.nbytes
    items = steps.StepItems(record, scan.kinds, is_batched, scan.has_dependents)
    write: Steps = Write(STEPS, items, [], caller, deadline_s, sizes)
    write.marks = marks
    _classify(write, scan.remote_ns, has_chain=not scan.are_single)
    return write


def wrap_runs(request: RunRequest, settled_count: int, caller: Caller, deadline_s: float) -> Runs:
    """Return a write of valid runs. Its size is that of the journal rows which it can produce."""
    items = steps.RunItems(request, sum([1 << step for step in request.step_kinds]), settled_count)
    sizes = 1, len(request.rows), (len(request.rows) + settled_count) * RECORD_BYTES
    write = Write(RUNS, items, RunResults(0, 0), caller, deadline_s, sizes)
    _classify(write, max(request.list_remote_times(), default=0), has_chain=False)
    return write


def _classify(write: Steps | Runs, remote_ns: int, *, has_chain: bool) -> None:
    write.texts, write.remote_ns, write.frees = write.caller.texts, remote_ns, not write.items.kinds & _ONLY_RESERVE
    write.is_new_work = not write.frees and write.caller.epoch is not None  # A recovery worker has no epoch.
    write.can_be_paused = write.items.kinds == _ONLY_RESERVE and not has_chain


def wrap_claims(claims: bytes, caller: Caller, deadline_s: float) -> Claims:
    """Return a write of encoded id claims (`engine.core.cross_group.id_claims`)."""
    return Write(CLAIMS, claims, None, caller, deadline_s, (len(claims) // CLAIM_BYTES, 0, len(claims)))


def wrap_payment_entries(entries: list[Entry], caller: Caller, deadline_s: float) -> PaymentEntries:
    """Return a write of entries of the payment log (`engine.core.payment_log`), which follows the caller's texts."""
    write: PaymentEntries = Write(
        PAYMENTS, entries, [], caller, deadline_s, (len(entries), 0, len(encode_entries(entries)))
    )
    write.texts = caller.texts
    return write


def wrap_texts(items: TextItems, deadline_s: float = inf) -> Write[TextItems, None]:
    """Return a write of texts. Without items, it ends after all earlier texts have been applied."""
    write = Write(TEXTS, items, None, _ENGINE, deadline_s, (len(items), 0, texts.count_text_bytes(items)))
    write.is_new_work = False
    return write
