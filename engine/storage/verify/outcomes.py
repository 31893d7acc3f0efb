"""Checks every stored outcome against the pure-Python reference model, which must reproduce each row exactly (I11)."""

import sqlite3
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import compress, repeat
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.accounts.amounts import BALANCE_MAX, VELOCITY_LIMIT_NAMES
from engine.core.code_sets import is_one_of
from engine.core.cross_group.batched_transactions import with_digests
from engine.core.cross_group.id_claims import decode_claims
from engine.core.cross_group.model.steps import DecodedStep, ModelStepResult, find_precedence_rank
from engine.core.cross_group.plan import DIGEST_BYTES
from engine.core.cross_group.states import STEPS_WITH_ALL_LEGS, LegValidation, State, Step
from engine.core.cross_group.step_record import STEP_AMOUNT, StepRecord, find_bound_rows, measured_step_mask
from engine.core.cross_group.step_responses import ReportedState
from engine.core.formats.log_record import (
    COMBINED_VERSION,
    MARK_RULES,
    RUN_RULES,
    RecordKind,
    read_encoded_marks,
    read_record_kind,
)
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import (
    ACCOUNT_DTYPE,
    AMOUNT,
    AMOUNT_ALL,
    FOLLOWED,
    ID,
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    RECORD_BYTES,
    TIMESTAMP,
    AccountFlag,
    Flag,
    Kind,
    Words,
    as_records,
    extract_outcomes,
)
from engine.core.formats.tagged_settings import NO_SETTINGS, AccountSettings
from engine.core.ledger_state import LedgerState
from engine.core.model.model import ModelBatchResult
from engine.core.model.state import ModelAccount, StoredRecord
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.core.settings import Settings, decode_settings
from engine.core.settings_change import decode_change
from engine.core.split.marks import MARK_BYTES, decode_marks
from engine.exit_codes import ExitCode, require
from engine.storage.apply.tagged_settings import read_tagged_settings
from engine.storage.journal.block import HEADER_BYTES, Block
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.span_sections import read_span_rules
from engine.storage.journal.step_rows import decode_block_steps, read_row_steps
from engine.storage.store import StoreRole
from engine.storage.verify.plain_posts import book_chain, find_plain_posts, list_posts
from engine.storage.verify.report import build_mismatch_error, expect
from engine.storage.verify.scratch import list_amounts, list_word_pairs
from engine.storage.verify.spilling_model import SpillingModel

_AMOUNT_BITS: Final = 64
_LOW_WORD_MASK: Final = (1 << _AMOUNT_BITS) - 1
_UNDERFUNDED_OUTCOMES: Final = (Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED)
_BALANCING_FLAGS: Final = (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)


# Converts the rows of a span back to the chains that callers sent, with array operations for the whole span.


CALLER_BITS_MASK: Final = np.uint64(0xFFFFFFFF)
"""Mask for the code, kind and flags that the caller supplies, in the final 64-bit word of a transfer's row."""


class SpanChains:
    """The local transfers and account commands in a span. Row indexes count from the span's first row."""

    def __init__(self, span: BlockSpan, recurring_ids: Collection[bytes]) -> None:
        """Decode a span. Raises `EngineStopped(CHECK_FAILED)` if a block lists an amount for a missing row."""
        records, requests, is_plain = as_records(span.rows), span.rows.copy(), find_plain_posts(span, recurring_ids)
        self.requested_amounts = dict[int, dict[int, int]]()
        """The requested amounts that differ from the moved amounts, by block and by row within the block."""
        may_have_requests = (span.kinds == int(RecordKind.EVENTS)) | (span.versions == COMBINED_VERSION)
        for index in np.flatnonzero(span.requested_counts * may_have_requests).tolist():
            block, start = span.block(index), span.row_starts.item(index)
            amounts = self.requested_amounts[index] = {}
            for row, words in zip(block.requested_index.tolist(), block.requested_amount.tolist(), strict=True):
                expect(row < len(block.rows), f"the block at position {block.header.first_position} has no row {row}")
                amounts[row], is_plain[start + row] = words[0] | words[1] << 64, False
                requests[start + row, AMOUNT : AMOUNT + 2] = words
        requests[:, TIMESTAMP] = 0
        requests[:, LAST_WORD] &= CALLER_BITS_MASK
        self.packed_requests, self.posts = requests.tobytes(), list_posts(span)
        self.rows: list[bytes] = records.view("V128").tolist()

        is_other_row = (records["kind"] == int(Kind.EXPIRE)) | (read_row_steps(span.rows) != 0)
        bounds = np.union1d(np.flatnonzero((records["leg"] == 0) | is_other_row), span.row_starts)
        starts, ends = bounds[:-1], bounds[1:]
        is_plain &= records["leg"] == np.arange(len(records)) - starts.repeat(ends - starts)
        has_failed, is_request = records["outcome"] == int(Outcome.CHAIN_FAILED), ~is_other_row[starts]
        columns = starts, ends, np.logical_and.reduceat(is_plain, starts), np.logical_and.reduceat(has_failed, starts)
        self._chains = list(zip(*(column[is_request].tolist() for column in columns), strict=True))
        self._first_chains = starts[is_request].searchsorted(span.row_starts).tolist()

    def list_chains(self, index: int) -> list[tuple[int, int, bool, bool]]:
        """Return each chain of a block: its range of rows, whether all legs are plain posts, and whether all failed.

        All legs have the outcome CHAIN_FAILED only if the chain reused a stored id.
        """
        return self._chains[self._first_chains[index] : self._first_chains[index + 1]]


class _VerificationModel(SpillingModel):
    """The reference model, extended to check refusals of balancing transfers whose amount another group determined.

    For such a refusal, the journal keeps only the requested amount. The refusal is accepted if some amount up to the
    requested one produces it. Binary search finds that amount, because a larger amount fails an earlier rule.
    """

    refusals: Mapping[bytes, int] = {}
    """The stored refusal outcomes of the block being checked, keyed by transfer id."""
    tagged_settings: Mapping[int, AccountSettings] = {}
    """The tagged settings of the block being checked, keyed by the timestamp of their command."""

    def __init__(self, scratch: sqlite3.Connection, group: int, future_groups: tuple[int, ...]) -> None:
        super().__init__(scratch, group, future_groups)
        self._local_ledgers = dict[bytes, int]()
        """The ledger of each caller's account that has passed the placement checks since the settings last changed."""

    def begin_block(self, chains: SpanChains, index: int, time_ns: int) -> None:
        """Start one block of a span with its expiries and local requests."""
        self._start_batch(time_ns)
        self._expire_due()
        for start, end, is_plain, has_reused_id in chains.list_chains(index):
            if is_plain and not self.locks and book_chain(chains.posts[start:end], self.accounts, self._local_ledgers):
                self._rows += chains.rows[start:end]
            else:
                events = list(unpack(chains.packed_requests[start * RECORD_BYTES : end * RECORD_BYTES]))
                (self._store_as_failed if has_reused_id else self._apply_chain)(events)

    def apply_block(self, chains: SpanChains, index: int, time_ns: int) -> ModelBatchResult:
        """Do the work of `apply_chains` for one block of a span, without the results for callers."""
        self.begin_block(chains, index, time_ns)
        return self._finish_batch([])

    def _check_account_placement(self, event: Event, is_local: Sequence[bool], **options: bool) -> Outcome | None:
        """Skip the checks for accounts that have passed them before, because only a cutover moves an account."""
        account_ids = list(compress((event.debit, event.credit), is_local))
        for account_id in account_ids:
            if self._local_ledgers.get(account_id) != event.ledger:
                break
        else:
            return None
        if (refusal := super()._check_account_placement(event, is_local, **options)) is None and not any(
            options.values()
        ):
            self._local_ledgers.update(dict.fromkeys(account_ids, event.ledger))
        return refusal

    def _adopt_settings(self, settings: Settings) -> ModelBatchResult:
        self._local_ledgers.clear()
        return super()._adopt_settings(settings)

    def set_limits(self, account: ModelAccount, command: StoredRecord) -> None:
        """Set an account's limits, and replace their fingerprints at once (`engine.core.accounts.amounts`)."""
        super().set_limits(account, command)
        tagged = self.tagged_settings.get(command.timestamp, NO_SETTINGS)
        if BALANCE_MAX in tagged:
            account.set_controls(account.controls._replace(balance_max=int(tagged[BALANCE_MAX])))
        for side, limit in enumerate(account.velocity_limits):
            if limit is not None:
                amounts = map(tagged.get, VELOCITY_LIMIT_NAMES[3 * side :], limit.limits, strict=False)
                account.set_velocity_limit(side, limit._replace(limits=tuple(map(int, amounts))))

    def _check_legs(self, decoded_step: DecodedStep) -> LegValidation | ReportedState:
        validate, leg = super()._check_legs, decoded_step.legs[0]
        validation, stored_outcome = validate(decoded_step), self.refusals.get(leg.event.id, 0)
        remote_flags = (flag for flag, group in zip(_BALANCING_FLAGS, leg.side, strict=True) if group != self.group)
        is_amount_unknown = len(decoded_step.legs) == 1 and any(leg.event.flags & flag for flag in remote_flags)
        if decoded_step.step is not Step.DECIDE or not is_amount_unknown or not stored_outcome:
            return validation

        def comes_earlier(candidate: LegValidation | ReportedState) -> bool:
            return (
                isinstance(candidate, LegValidation)
                and candidate.reason != 0
                and find_precedence_rank(candidate.reason) < find_precedence_rank(stored_outcome)
            )

        low, high = 0, leg.amount if comes_earlier(validation) else 0
        while high - low > 1:
            middle = (low + high) // 2
            trial_validation = validate(decoded_step._replace(legs=[leg._replace(amount=middle)]))
            low, high, validation = (
                (low, middle, validation) if comes_earlier(trial_validation) else (middle, high, trial_validation)
            )
        return validation


class OutcomeChecker:
    """Replays journal blocks through the reference model, and finally compares the model's state with the
    ledger state.
    """

    def __init__(self, role: StoreRole, scratch: sqlite3.Connection, spans: Iterable[BlockSpan]) -> None:
        """Start with an empty model, and read all `spans` once. Then pass the same spans to `check`."""
        self._recurring_ids = RecurringIds(scratch, spans)
        self._model = _VerificationModel(scratch, *role)

    def check(self, span: BlockSpan) -> None:
        """Check the next span. Raises `EngineStopped(CHECK_FAILED)` for the first row that differs."""
        model, recurring_ids = self._model, self._recurring_ids.take(span)
        model.keep(recurring_ids)
        self._check_blocks(span, SpanChains(span, recurring_ids))
        model.keep(recurring_ids)  # The span's new records lead to further ids.
        model.trim()

    def _check_blocks(self, span: BlockSpan, chains: SpanChains) -> None:
        """Check each block. The usual blocks are not decoded, because that costs more than checking a payment."""
        model, starts = self._model, span.row_starts.tolist()
        is_events = span.kinds == int(RecordKind.EVENTS)
        may_have_marks = span.rows_offsets - span.offsets >= HEADER_BYTES + MARK_BYTES
        may_have_marks &= span.versions != COMBINED_VERSION
        columns = span.kinds, may_have_marks | is_events & (span.extra_sizes > 0), *read_span_rules(span)
        for index, (kind, has_details, rules, step_rules, time_ns) in enumerate(
            zip(*(column.tolist() for column in (*columns, span.timestamps_ns)), strict=True)
        ):
            model.rules, model.marks, model.tagged_settings, has_events = rules, {}, {}, kind == RecordKind.EVENTS
            if has_details:
                block = span.block(index)
                model.set_marks(decode_marks(read_encoded_marks(block.preamble)))
                model.tagged_settings = read_tagged_settings(block, range(len(block.rows))) if has_events else {}
            if kind == RecordKind.STEPS:
                self._check_steps(span.block(index), chains, index, step_rules)
                continue
            if not has_events and kind != RecordKind.TEXTS:
                _compare_block(block := span.block(index), *self._apply_payload(block))
                continue
            result = model.apply_block(chains, index, time_ns) if has_events else model.advance_time(time_ns)
            stored = chains.rows[starts[index] : starts[index + 1]], chains.requested_amounts.get(index, {}), time_ns
            if (result.rows, result.requested_amounts, result.timestamp_ns) != stored:
                _compare_block(block := span.block(index), result, block.extra)

    def compare_final_state(self, ledger_state: LedgerState) -> None:
        """Compare the model's accounts, velocity limits, open reservations and open transactions with the
        ledger state.
        """
        model = self._model
        expect(
            len(model.accounts) == ledger_state.account_count,
            "the number of accounts differs from a replay of the ledger rules",
        )
        rows = ledger_state.account_rows().reshape(-1).view(ACCOUNT_DTYPE)
        row_by_id = {stored_id: row_index for row_index, stored_id in enumerate(model.accounts)}
        for row_index, (row, (stored_id, account)) in enumerate(zip(rows, model.accounts.items(), strict=True)):
            partner = row_by_id[account.partner] + 1 if account.partner else account.velocity_pair_number
            expect(
                _account_fields(row) == _model_fields(stored_id, account, partner),
                f"account {stored_id.hex()}, row {row_index}, differs from a replay of the ledger rules",
            )
        is_same = ledger_state.velocity_rows().tolist() == model.velocity_rows()
        expect(is_same, "the velocity limits, or their usage, differ from a replay of the ledger rules")
        is_same = ledger_state.control_rows().tolist() == model.control_rows()
        expect(is_same, "the blocks or maximum balances differ from a replay of the ledger rules")
        expected_reservations = {
            stored_transfer.event.id: stored_transfer.remaining
            for stored_transfer in model.history.values()
            if stored_transfer.is_open
        }
        actual_reservations = {
            row[0:2].tobytes(): _words_to_amount(row[6], row[7]) for row in ledger_state.open_reservations()
        }
        expect(
            expected_reservations == actual_reservations,
            "the open reservations differ from a replay of the ledger rules",
        )
        actual_digests = {row[0:2].tobytes(): row[2:4].tobytes() for row in ledger_state.open_transactions()}
        digests = {  # A transaction that a run prepared has no digest in the ledger state.
            stored_id: bytes(DIGEST_BYTES)
            if model.prepare_versions[stored_id] == RUN_RULES
            else state.transaction.digest
            for stored_id, state in model.states.items()
            if state.state is State.RESERVED
        }
        expect(digests == actual_digests, "the open cross-group transactions differ from a replay of the ledger rules")

    def _apply_payload(self, block: Block) -> tuple[ModelBatchResult, bytes]:
        """Apply a block without transfers, steps or texts, and return the result and the expected payload."""
        time_ns, kind = block.header.timestamp_ns, read_record_kind(block.preamble)
        if block.extra and kind == RecordKind.SETTINGS:
            return self._model.apply_settings(decode_settings(block.extra), time_ns), block.extra
        if kind == RecordKind.CHANGE:
            return self._model.apply_change(decode_change(block.extra), time_ns), block.extra
        if kind in (RecordKind.COLD, RecordKind.PAYMENTS):
            return self._model.advance_time(time_ns), block.extra
        if kind == RecordKind.ANNOTATIONS:
            rows = [row.tobytes() for row in block.rows]  # `RecordTableChecker` checks them.
            return self._model.append_marker_rows(rows, time_ns), block.extra
        if kind == RecordKind.CLAIMS:
            return self._model.advance_time(time_ns), self._model.apply_claims(block.extra)[0]
        return self._model.apply_chains([], time_ns), block.extra

    def _check_steps(self, block: Block, chains: SpanChains, index: int, step_rules: int) -> None:
        """Check a STEPS block, which may start with expiries and local transfers."""
        model, time_ns = self._model, block.header.timestamp_ns
        if (steps := decode_block_steps(block)) is None:
            _compare_block(block, model.apply_block(chains, index, time_ns), block.extra)
            return
        steps = with_digests(steps)
        refused_rows = steps.rows[extract_outcomes(steps.rows[:, LAST_WORD]) > EFFECTIVE_OUTCOME_MAX]
        model.refusals = {event.id: event.outcome for event in unpack(refused_rows.tobytes())}
        logged_steps = self._add_bucket_amounts(_restore_logged_steps(block, steps), block)
        model.begin_block(chains, index, time_ns)
        model.rules = step_rules
        result = model.continue_with_steps(logged_steps)
        _check_digests(block, steps, result)
        _compare_block(block, result, result.extra)

    def _add_bucket_amounts(self, steps: StepRecord, block: Block) -> StepRecord:
        """Return the two-phase commit steps with the available amounts filled in for refused balancing transfers.

        A balancing transfer moves as much as is available. For a split account, the engine validates it against the
        amount in this group's bucket after no other bucket has funds. The journal keeps only the requested amount, for
        which the bucket would be underfunded, so the available amount is taken from the reference model. From format
        version 12 on, the record's marks give the amount.
        """
        if self._model.rules >= MARK_RULES:
            return steps
        outcomes = extract_outcomes(block.rows[len(block.rows) - len(steps.rows) :, LAST_WORD])
        has_reported_amount = np.repeat(
            (steps.steps["step"] == Step.DECIDE) | measured_step_mask(steps.steps), steps.steps["rows"]
        )
        rows_with_amounts, available_by_row = set(steps.amounts["row"].tolist()), dict[int, int]()
        for row in np.flatnonzero(has_reported_amount & (outcomes > EFFECTIVE_OUTCOME_MAX)).tolist():
            (event,) = unpack(steps.rows[row].tobytes())
            available_amount = self._available_in_buckets(event, steps.sides[row].tolist())
            if row not in rows_with_amounts and available_amount is not None and available_amount < event.amount:
                available_by_row[row] = available_amount
        return steps._replace(amounts=_add_amounts(steps.amounts, available_by_row))

    def _available_in_buckets(self, event: Event, side: list[int]) -> int | None:
        """Return the amount that a balancing transfer can move in this group's split accounts, or None for other
        transfers.
        """
        model, available_amounts = self._model, list[int]()
        account_groups = zip((event.debit, event.credit), side, strict=True)
        debit, credit = (
            model.accounts.get(account_id) if group == model.group else None for account_id, group in account_groups
        )
        if event.kind == Kind.POST and event.flags & Flag.BALANCING_DEBIT and debit is not None and debit.is_head:
            available_amounts.append(max(0, model.available_to_debit(debit)))
        if event.kind == Kind.POST and event.flags & Flag.BALANCING_CREDIT and credit is not None and credit.is_head:
            available_amounts.append(max(0, model.available_to_credit(credit)))
        return min(available_amounts, default=None)


def _compare_block(block: Block, model_result: ModelBatchResult | ModelStepResult, expected_payload: bytes) -> None:
    """Raise `EngineStopped(CHECK_FAILED)` unless a block holds exactly the model's result."""
    header = block.header
    if model_result.timestamp_ns != header.timestamp_ns:
        raise build_mismatch_error(
            f"the time of the journal block at position {header.first_position} does not match the timestamps of "
            "its rows"
        )
    packed_rows = block.rows.tobytes()
    if b"".join(model_result.rows) != packed_rows:
        _raise_first_difference(block, model_result, packed_rows)
    requested_amounts = dict(zip(block.requested_index.tolist(), list_amounts(block.requested_amount), strict=True))
    expect(
        requested_amounts == model_result.requested_amounts,
        f"the requested amounts in the journal block at position {header.first_position} differ from a replay of "
        "the ledger rules",
    )
    expect(
        expected_payload == block.extra,
        f"the cross-group steps in the journal block at position {header.first_position} differ from a replay of "
        "the ledger rules",
    )


def _check_digests(block: Block, steps: StepRecord, model_result: ModelStepResult) -> None:
    """Check that the hash in each two-phase commit step matches its transfers and their assignment to groups.

    Participants trust that hash.
    """
    for step, response in zip(steps.steps, model_result.responses, strict=True):
        transaction = None if response.logged is None else response.logged.transaction
        transaction_id = step["chain_id"].tobytes()
        subject = f"the block at position {block.header.first_position}"
        expect(
            transaction is not None
            and step["digest"].tobytes() == transaction.digest
            and (transaction_id == transaction.transaction_id or step["step"] == Step.EXPIRE),
            f"{subject} has the wrong digest or history for cross-group transaction {transaction_id.hex()}",
        )


def _restore_logged_steps(block: Block, steps: StepRecord) -> StepRecord:
    """Convert a journal block's two-phase commit steps back to the requests that were in the Raft log.

    They have the requested amounts, and no timestamps or outcomes.
    """
    rows = steps.rows.copy()
    rows[:, AMOUNT : AMOUNT + 2] = block.requested_amounts()[len(block.rows) - len(rows) :]
    rows[:, TIMESTAMP] = 0
    has_all_legs = np.repeat(is_one_of(steps.steps["step"], tuple(STEPS_WITH_ALL_LEGS)), steps.steps["rows"])
    leg = np.where(has_all_legs, np.uint64(0), (rows[:, LAST_WORD] >> LEG_SHIFT) & LEG_MASK)
    outcomes = extract_outcomes(rows[:, LAST_WORD])
    rows[:, LAST_WORD] = (rows[:, LAST_WORD] & CALLER_BITS_MASK) | leg << LEG_SHIFT
    return steps._replace(rows=rows, amounts=_restore_logged_amounts(steps, rows, outcomes))


def _restore_logged_amounts(steps: StepRecord, rows: Words, outcomes: npt.NDArray[np.uint64]) -> npt.NDArray[np.void]:
    """Reconstruct the amounts that other groups sent along with the transfers in a block's two-phase commit steps.

    If a transfer was refused because another group had prepared too little, the journal does not keep that amount. Zero
    is substituted, because it produces the same refusal. A resolved leg keeps its amount, which is part of its plan.

    The journal also omits the returned amount that a participant expected from a reservation if the coordinator aborted
    the chain because less was left. An amount above every valid one is substituted.
    """
    is_decide_row = np.repeat(steps.steps["step"] == Step.DECIDE, steps.steps["rows"]) & ~find_bound_rows(steps)
    is_decide_row[steps.amounts["row"][steps.amounts["original_coordinator"] != 0]] = False
    underfunded_rows = np.flatnonzero(is_decide_row & is_one_of(outcomes, _UNDERFUNDED_OUTCOMES))
    coordinators = np.repeat(steps.steps["decider"], steps.steps["rows"])
    zeroed_rows = [
        row
        for row in underfunded_rows.tolist()
        if _is_measured_elsewhere(rows[row], steps.sides[row].tolist(), coordinators[row])
        and not _is_own_credit_limit(rows[row], int(outcomes[row]), steps.sides[row, 1] == coordinators[row])
    ]
    aborted_rows = np.flatnonzero(is_decide_row & (outcomes == Outcome.CHAIN_ABORTED))
    requested_amounts = {row: next(unpack(rows[row].tobytes())).amount for row in aborted_rows.tolist()}
    amounts = _add_amounts(steps.amounts, dict.fromkeys(zeroed_rows, 0) | requested_amounts)
    if len(aborted_rows):
        amounts["given_back_high"][np.isin(amounts["row"], aborted_rows)] = _LOW_WORD_MASK
    return amounts


def _is_own_credit_limit(row: Words, outcome: int, is_debited_here: bool) -> bool:
    """Return whether a coordinator refused a reversal for the limit of the account that it credits itself.

    Too small an amount from the debited group would have given INSUFFICIENT_FUNDS instead.
    """
    (event,) = unpack(row.tobytes())
    return event.kind == Kind.REVERSE and outcome == Outcome.CREDIT_LIMIT_EXCEEDED and not is_debited_here


def _add_amounts(amounts: npt.NDArray[np.void], amount_by_row: Mapping[int, int]) -> npt.NDArray[np.void]:
    """Add (transfer row, amount) entries to the amounts sent with two-phase commit steps, keeping them sorted
    by row.
    """
    if not amount_by_row:
        return amounts
    added_amounts = np.zeros(len(amount_by_row), STEP_AMOUNT)
    added_amounts["row"] = list(amount_by_row)
    added_amounts["amount_low"] = [amount & _LOW_WORD_MASK for amount in amount_by_row.values()]
    added_amounts["amount_high"] = [amount >> _AMOUNT_BITS for amount in amount_by_row.values()]
    all_amounts = np.concatenate((amounts, added_amounts))
    return all_amounts[np.argsort(all_amounts["row"], kind="stable")]


def _is_measured_elsewhere(row: npt.NDArray[np.uint64], side: list[int], coordinator: int) -> bool:
    """Return whether the coordinator decides a transfer's amount while another group determines how much is
    available.
    """
    (event,) = unpack(row.tobytes())
    if event.kind == Kind.REVERSE:
        return event.amount == AMOUNT_ALL
    is_balancing_credit = event.flags & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) == Flag.BALANCING_CREDIT
    return is_balancing_credit and side[0] != side[1] == coordinator


def _raise_first_difference(block: Block, model_result: ModelBatchResult | ModelStepResult, packed: bytes) -> None:
    """Raise `EngineStopped(CHECK_FAILED)` describing the first row that differs from the model's result."""
    stored_rows = [packed[offset : offset + RECORD_BYTES] for offset in range(0, len(packed), RECORD_BYTES)]
    for row_index, (stored_row, expected_row) in enumerate(zip(stored_rows, model_result.rows, strict=False)):
        if stored_row != expected_row:
            position = block.header.first_position + row_index
            ((row), (expected_event)) = (*unpack(stored_row), *unpack(expected_row))
            field = next(name for name in Event._fields if getattr(row, name) != getattr(expected_event, name))
            raise build_mismatch_error(
                f"the journal row at position {position} has {field} {getattr(row, field)!r}, but the ledger rules "
                f"give {getattr(expected_event, field)!r}"
            )
    raise build_mismatch_error(
        f"the block at position {block.header.first_position} has {len(stored_rows)} rows, but the ledger rules give "
        f"{len(model_result.rows)}"
    )


def _words_to_amount(low: np.uint64, high: np.uint64) -> int:
    return int(low) | int(high) << _AMOUNT_BITS


def _account_fields(row: np.void) -> tuple[object, ...]:
    """Return the fields of an account table row as a tuple that can be compared with the reference model's account."""
    sides = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved", "overdraft")
    amounts = (_words_to_amount(row[f"{side}_low"], row[f"{side}_high"]) for side in sides)
    names = ("created_at", "ledger", "version", "code", "flags", "partner", "position")
    numbers = (int(row[name]) for name in names)
    return (row["id"].tobytes(), *amounts, *numbers)


def _model_fields(account_id: bytes, account: ModelAccount, partner: int) -> tuple[object, ...]:
    limit = account.returned_total if account.flags & AccountFlag.SHARE else account.overdraft
    creation = account.created
    return (
        account_id,
        *(*account.counters, limit),
        *(creation.timestamp, account.ledger, account.version, account.code, account.flags, partner, creation.position),
    )


# Finds the ids that several spans of a journal name, in a first pass over that journal.
#
# A span names the ids of its rows, of their original transfers and of its claims. Most ids occur in only one span, so
# the reference model can forget them after that span. This search sorts the ids itself instead of using the id index,
# because a fault of that index could have let an id be posted twice.


class RecurringIds:
    """The ids that each span of a journal shares with other spans."""

    def __init__(self, scratch: sqlite3.Connection, spans: Iterable[BlockSpan]) -> None:
        """Read all spans of the journal."""
        self._scratch, self._span_ends = scratch, deque[int]()
        scratch.executescript("CREATE TABLE named (id, span); CREATE TABLE recurring (span, id)")
        for span in spans:
            self._span_ends.append(end := span.log_indexes.item(-1))
            # sqlite3 binds a bytearray at once, whereas it first searches an adapter for bytes.
            scratch.executemany("INSERT INTO named VALUES (?, ?)", zip(map(bytearray, _list_ids(span)), repeat(end)))
        repeats = scratch.execute("SELECT id, group_concat(span) FROM named GROUP BY id HAVING count(*) > 1")
        scratch.executemany(
            "INSERT INTO recurring VALUES (?, ?)",
            ((int(end), named_id) for named_id, ends in repeats for end in ends.split(",")),
        )
        scratch.executescript("DROP TABLE named; CREATE INDEX by_span ON recurring (span, id)")

    def take(self, span: BlockSpan) -> set[bytes]:
        """Return the recurring ids of the next span. The second pass must have the same spans as the first."""
        end = span.log_indexes.item(-1)
        message = (
            f"the journal changed at log index {end} while it was being verified: verify a copy that is not in use"
        )
        require(bool(self._span_ends) and self._span_ends.popleft() == end, ExitCode.FAILED, message)
        return {row[0] for row in self._scratch.execute("SELECT id FROM recurring WHERE span = ?", (end,))}


def _list_ids(span: BlockSpan) -> set[bytes]:
    rows, claims = span.rows, decode_claims(b"".join(span.extras(span.kinds == int(RecordKind.CLAIMS))))
    dependents = rows[rows[:, FOLLOWED : FOLLOWED + 2].any(axis=1)]
    return {*list_word_pairs(rows, ID), *list_word_pairs(dependents, FOLLOWED), *list_word_pairs(claims, 0)}
