"""Outcomes: the plain model judges every stored row again and must say the same, bit for bit (I11)."""

from collections.abc import Mapping
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import WHOLE, Judged, State, Step
from engine.core.cross_group.step_record import STEP_AMOUNT, StepRecord, measured
from engine.core.cross_group.step_responses import AnsweredState
from engine.core.ledger_state import Book
from engine.core.log_record import RecordKind, kind_of, version_of
from engine.core.model.apply_cutover import CutModel
from engine.core.model.model import Answer
from engine.core.model.state import Account
from engine.core.model.steps import Received, StepAnswer, rank_of
from engine.core.outcomes import EFFECT_MAX, Outcome
from engine.core.record_objects import Event, unpack
from engine.core.records import (
    ACCOUNT,
    AMOUNT_ALL,
    LEG_SHIFT,
    RECORD_BYTES,
    AccountFlag,
    Flag,
    Kind,
    Words,
    outcomes_of,
)
from engine.core.settings import decode_settings
from engine.core.settings_change import decode_change
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import LEG_MASK, steps_of_block
from engine.storage.verify.report import differs, expect

_AMOUNT_BITS: Final = 64
_LOW: Final = (1 << _AMOUNT_BITS) - 1
_SHORT_ELSEWHERE: Final = np.array([Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED], np.uint64)
_BALANCES: Final = (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)
_SENT: Final = np.uint64(0xFFFFFFFF)
"""Of a row's last word: code, kind and flags."""


class _Rules(CutModel):
    """The journal does not keep how much another group found to balance where this one refused it, only what was asked
    for. The refusal is right if some amount up to that gives it: the larger one is, the earlier the rule that fails."""

    refusals: Mapping[bytes, int] = {}
    """Of the block that is judged, by id."""

    def _judge(self, received: Received) -> Judged | AnsweredState:
        judge, leg = super()._judge, received.legs[0]
        judged, stored = judge(received), self.refusals.get(leg.event.id, 0)
        far = (flag for flag, group in zip(_BALANCES, leg.side, strict=True) if group != self.group)
        is_unknown = leg.event.kind == Kind.POST and any(leg.event.flags & flag for flag in far)
        if received.step is not Step.DECIDE or not is_unknown or not stored:
            return judged

        def comes_earlier(one: Judged | AnsweredState) -> bool:
            return isinstance(one, Judged) and one.reason != 0 and rank_of(one.reason) < rank_of(stored)

        least, most = 0, leg.amount if comes_earlier(judged) else 0
        while most - least > 1:
            middle = (least + most) // 2
            tried = judge(received._replace(legs=[leg._replace(amount=middle)]))
            least, most, judged = (least, middle, judged) if comes_earlier(tried) else (middle, most, tried)
        return judged


class Outcomes:
    """Judges block after block; at the end, compares all state with a book that was rolled forward."""

    def __init__(self, group: int, becomes: tuple[int, ...] = ()) -> None:
        """Begin before genesis. becomes: see `engine.core.ledger_state.Book`."""
        self._model = _Rules(group, becomes=becomes)

    def judge(self, block: Block) -> None:
        """Judge one block again. Raises CHECK_FAILED, naming the first row that differs."""
        answer, extra = self._answer(block)
        header = block.header
        if answer.timestamp_ns != header.timestamp_ns:
            raise differs(
                f"the block at position {header.first_position} was applied at another time than its rows say"
            )
        packed = block.rows.tobytes()
        if b"".join(answer.rows) != packed:
            _explain(block, answer, packed)
        asked = dict(zip(block.requested_index.tolist(), _amounts(block), strict=True))
        expect(asked == answer.asked, f"the block at position {header.first_position} keeps other requested amounts")
        expect(extra == block.extra, f"the block at position {header.first_position} keeps other steps than the rules")

    def compare(self, book: Book) -> None:
        """Compare all accounts and open reservations with the book's."""
        model = self._model
        expect(len(model.accounts) == book.account_count, "the book has another number of accounts than the rules give")
        rows = book.account_rows().reshape(-1).view(ACCOUNT)
        numbers = {name: number for number, name in enumerate(model.accounts)}
        for number, (row, (name, account)) in enumerate(zip(rows, model.accounts.items(), strict=True)):
            partner = numbers[account.partner] + 1 if account.partner else account.pair
            expect(
                _account_fields(row) == _model_fields(name, account, partner),
                f"account {name.hex()}, row {number}, differs",
            )
        same = book.allowance_rows().tolist() == model.allowance_rows()
        expect(same, "limits over time, or what counts in them, differ from what the rules give")
        held = {stored.event.id: stored.remaining for stored in model.history.values() if stored.is_open}
        found = {row[0:2].tobytes(): _amount(row[6], row[7]) for row in book.open_reservations()}
        expect(held == found, "the open reservations differ from those that the rules give")
        secured = {name: logged for name, logged in model.states.items() if logged.state is State.RESERVED}
        opened = {row[0:2].tobytes(): row[2:4].tobytes() for row in book.open_chains()}
        digests = {name: logged.chain.digest for name, logged in secured.items()}
        expect(digests == opened, "the open chains differ from those that the rules give")

    def _answer(self, block: Block) -> tuple[Answer | StepAnswer, bytes]:
        """Return what the rules make of a block, and the extra that they keep."""
        time_ns, self._model.rules = block.header.timestamp_ns, version_of(block.preamble)
        if block.extra and kind_of(block.preamble) == RecordKind.SETTINGS:
            return self._model.apply_settings(decode_settings(block.extra), time_ns), block.extra
        if kind_of(block.preamble) == RecordKind.CHANGE:
            return self._model.apply_change(decode_change(block.extra), time_ns), block.extra
        if kind_of(block.preamble) == RecordKind.TEXTS:
            return self._model.pass_time(time_ns), block.extra
        steps = steps_of_block(block)
        if steps is not None:
            refused = steps.rows[outcomes_of(steps.rows[:, 15]) > EFFECT_MAX]
            self._model.refusals = {one.id: one.outcome for one in unpack(refused.tobytes())}
            judged = self._model.apply_steps(self._with_buckets(_as_sent(block, steps), block), time_ns)
            _check_digests(block, steps, judged)
            return judged, judged.extra
        units, burned = _units(block)
        return self._model.apply_units(units, time_ns, burned), b""

    def _with_buckets(self, steps: StepRecord, block: Block) -> StepRecord:
        """Return steps with what there was to balance in split accounts, where the other side refused it.

        The journal keeps what was asked for, and a bucket that has less is short. It was judged all the same once no
        other bucket had any more: for all that was here."""
        outcomes = outcomes_of(block.rows[len(block.rows) - len(steps.rows) :, 15])
        is_told = np.repeat((steps.steps["step"] == Step.DECIDE) | measured(steps.steps), steps.steps["rows"])
        known, found = set(steps.amounts["row"].tolist()), dict[int, int]()
        for row in np.flatnonzero(is_told & (outcomes > EFFECT_MAX)).tolist():
            (event,) = unpack(steps.rows[row].tobytes())
            most = self._left_in_buckets(event, steps.sides[row].tolist())
            if row not in known and most is not None and most < event.amount:
                found[row] = most
        return steps._replace(amounts=_with_amounts(steps.amounts, found))

    def _left_in_buckets(self, event: Event, side: list[int]) -> int | None:
        """Return how much a balancing transfer finds in this group's buckets; None of others."""
        model, most = self._model, list[int]()
        places = zip((event.debit, event.credit), side, strict=True)
        debit, credit = (model.accounts.get(name) if group == model.group else None for name, group in places)
        if event.kind == Kind.POST and event.flags & Flag.BALANCING_DEBIT and debit is not None and debit.is_head:
            most.append(max(0, model.available_to_debit(debit)))
        if event.kind == Kind.POST and event.flags & Flag.BALANCING_CREDIT and credit is not None and credit.is_head:
            most.append(max(0, model.available_to_credit(credit)))
        return min(most, default=None)


def _check_digests(block: Block, steps: StepRecord, judged: StepAnswer) -> None:
    """A chain's digest must be that of its bodies and plan: whoever obeys a coordinator trusts it."""
    for step, answered in zip(steps.steps, judged.answers, strict=True):
        digest = b"" if answered.logged is None else answered.logged.chain.digest
        name = step["chain_id"].tobytes().hex()
        place = f"the block at position {block.header.first_position}"
        expect(step["digest"].tobytes() == digest, f"{place} has another digest, or another life, of chain {name}")


def _as_sent(block: Block, steps: StepRecord) -> StepRecord:
    """Return the steps as they were logged: rows without what apply gave them, and with the amounts asked for."""
    rows = steps.rows.copy()
    rows[:, 6:8] = block.requested()[len(block.rows) - len(rows) :]
    rows[:, 13] = 0
    whole = np.repeat(np.isin(steps.steps["step"], [int(step) for step in WHOLE]), steps.steps["rows"])
    leg = np.where(whole, np.uint64(0), (rows[:, 15] >> LEG_SHIFT) & LEG_MASK)
    outcomes = outcomes_of(rows[:, 15])
    rows[:, 15] = (rows[:, 15] & _SENT) | leg << LEG_SHIFT
    return steps._replace(rows=rows, amounts=_amounts_sent(steps, rows, outcomes))


def _amounts_sent(steps: StepRecord, rows: Words, outcomes: npt.NDArray[np.uint64]) -> npt.NDArray[np.void]:
    """Return the amounts that were told beside the rows.

    The journal does not keep what another group had secured of a transfer that was refused because it was too little:
    whatever it was, nothing gives the same refusal.
    """
    decides = np.repeat(steps.steps["step"] == Step.DECIDE, steps.steps["rows"])
    short = np.flatnonzero(decides & np.isin(outcomes, _SHORT_ELSEWHERE))
    deciders = np.repeat(steps.steps["decider"], steps.steps["rows"])
    found = [
        row for row in short.tolist() if _is_measured_elsewhere(rows[row], steps.sides[row].tolist(), deciders[row])
    ]
    return _with_amounts(steps.amounts, dict.fromkeys(found, 0))


def _with_amounts(amounts: npt.NDArray[np.void], told: Mapping[int, int]) -> npt.NDArray[np.void]:
    """Return the amounts beside steps with those of other rows."""
    if not told:
        return amounts
    added = np.zeros(len(told), STEP_AMOUNT)
    added["row"] = list(told)
    added["amount_low"] = [amount & _LOW for amount in told.values()]
    added["amount_high"] = [amount >> _AMOUNT_BITS for amount in told.values()]
    joined = np.concatenate((amounts, added))
    return joined[np.argsort(joined["row"], kind="stable")]


def _is_measured_elsewhere(row: npt.NDArray[np.uint64], side: list[int], decider: int) -> bool:
    """Whether the coordinator says how much moves, and another group how much can."""
    (event,) = unpack(row.tobytes())
    if event.kind == Kind.REVERSE:
        return event.amount == AMOUNT_ALL
    balances = event.flags & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) == Flag.BALANCING_CREDIT
    return event.kind == Kind.POST and balances and side[0] != side[1] == decider


def _units(block: Block) -> tuple[list[list[Event]], set[int]]:
    """Return what was asked, cut as it was stored, and which units met a known id: those of CHAIN_FAILED legs alone."""
    units: list[list[Event]] = []
    burned: set[int] = set()
    for row, asked in zip(unpack(block.rows.tobytes()), block.requested().tolist(), strict=True):
        if row.kind == Kind.EXPIRE:
            continue
        if row.leg == 0:
            burned.add(len(units))
            units.append([])
        if row.outcome != Outcome.CHAIN_FAILED:
            burned.discard(len(units) - 1)
        event = row._replace(amount=asked[0] | asked[1] << _AMOUNT_BITS, timestamp=0, outcome=0, leg=0)
        units[-1].append(event)
    return units, burned


def _explain(block: Block, answer: Answer | StepAnswer, packed: bytes) -> None:
    """Raise for the first row that differs."""
    stored = [packed[at : at + RECORD_BYTES] for at in range(0, len(packed), RECORD_BYTES)]
    for number, (found, given) in enumerate(zip(stored, answer.rows, strict=False)):
        if found != given:
            position = block.header.first_position + number
            ((row), (rule)) = (*unpack(found), *unpack(given))
            field = next(name for name in Event._fields if getattr(row, name) != getattr(rule, name))
            raise differs(
                f"the journal row at position {position} has {field} {getattr(row, field)!r}, the rules give "
                f"{getattr(rule, field)!r}"
            )
    raise differs(
        f"the block at position {block.header.first_position} has {len(stored)} rows, the rules give {len(answer.rows)}"
    )


def _amounts(block: Block) -> list[int]:
    return [low | high << _AMOUNT_BITS for low, high in block.requested_amount.tolist()]


def _amount(low: np.uint64, high: np.uint64) -> int:
    return int(low) | int(high) << _AMOUNT_BITS


def _account_fields(row: np.void) -> tuple[object, ...]:
    """Return an account row in the order of `_model_fields`."""
    sides = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved", "overdraft")
    amounts = (_amount(row[f"{side}_low"], row[f"{side}_high"]) for side in sides)
    names = ("created_at", "ledger", "version", "code", "flags", "partner", "position")
    numbers = (int(row[name]) for name in names)
    return (row["id"].tobytes(), *amounts, *numbers)


def _model_fields(name: bytes, account: Account, partner: int) -> tuple[object, ...]:
    limit = account.given_back if account.flags & AccountFlag.SHARE else account.overdraft
    created = account.created
    return (
        name,
        *(*account.counters, limit),
        *(created.timestamp, account.ledger, account.version, account.code, account.flags, partner, created.position),
    )
