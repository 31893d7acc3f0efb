"""Steps of cross-group transactions in one group: check, look what is on record, log the rest, answer in order.

A step whose state is on record already is answered from what is applied, without logging it, where the sender says that
this is likely: a state is final in its digest and only ever walks forward, so what is applied here is never false,
however old it is. ASK is always answered so, once all is applied that was committed before: who asks refuses transfers
for what nobody knows, and what a new leader has not applied yet may have been acknowledged.
"""

import asyncio
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import CHAIN_GROUPS_MAX, GROUPS_MAX, LOG_RECORD_BYTES_MAX
from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.plan import ChainFault, Plan, Side, chain_of, inner_originals
from engine.core.cross_group.states import JUDGED, WHOLE, Step, lifecycle
from engine.core.cross_group.step_record import STEP_AMOUNT, StepRecord, measured, step_words, take_steps
from engine.core.cross_group.step_responses import IN_DOUBT, OTHER_CHAIN, StepAnswers, join_answers, split_answers
from engine.core.kernel.step_payload import are_batched
from engine.core.ledger_state import Book
from engine.core.records import LINKED_BIT, RECORD_BYTES, Flag, Words, flags_of
from engine.core.validation import fault_text, faults_of
from engine.rpc.faults import CallFailed, Reason, deadline_passed, invalid
from engine.service.account_metadata import earlier_replicas
from engine.service.recovery.outbox import Ahead
from engine.service.replica import Replica
from engine.service.upgrade import upgrade_fault
from engine.service.writing.in_doubt import accounts_in_doubt
from engine.service.writing.step_queue import LoneStep, judges_exempt, slice_steps
from engine.service.writing.submission import Caller, reserved_before
from engine.storage.cross_group.open_transactions import RESERVED_NS, OpenAt, OpenChain

_ACCEPTED: Final = lifecycle() != 0
"""Shape (states, steps): whether a chain in that state accepts the step."""

DOUBTS_MAX: Final = 64
"""Accounts on which one job of the apply thread looks for what steps wait for."""
BLOCKING_MAX: Final = 32
"""Transactions looked at for each, the oldest."""

LINKED_MAX: Final = 64
"""Chains of several legs that one job of the apply thread reads: some 20 ms."""

_LATE: Final = "the deadline passed before the stored states were read; send the same steps again"


class Stepped(NamedTuple):
    """What a batch of steps gave."""

    answers: StepAnswers
    log_index: int
    """At which all is applied that the answers tell, whoever had it logged; 0 if they tell no state."""


async def step(
    replica: Replica, record: StepRecord | LoneStep, caller: Caller, deadline_s: float, *, looks_first: bool
) -> Stepped:
    """Let checked steps take effect, each at most once; `deadline_s` is on the loop's clock.

    looks_first: some of them may be on record; never a lone one. Raises `CallFailed` unless every one of them has its
    answer.
    """
    await replica.accounts_come(deadline_s)
    if not replica.is_leader:
        raise CallFailed(replica.not_leading())
    if judges_exempt(record) and (too_new := upgrade_fault(replica, "LIMIT_EXEMPT")):
        raise CallFailed(too_new)
    if isinstance(record, LoneStep):
        return await _logged(replica, record, caller, deadline_s)
    if not record.compact and measured(record.steps).any() and (earlier := earlier_replicas(replica)):
        message = f"replica {earlier[0]} of group {replica.place.group} would stop at these steps: finish the upgrade"
        raise CallFailed(invalid(Reason.STEPS_UNREADABLE, message))
    looked = np.full(len(record.steps), looks_first) | (record.steps["step"] == Step.ASK)
    if not looked.any():
        return await _logged(replica, record, caller, deadline_s)
    asked = take_steps(record, looked)
    found = await _found(replica, asked, deadline_s)
    found_at = replica.machine.applied_index
    known = ~_accepts(found, asked.steps["step"])
    answered = np.zeros(len(looked), np.bool_)
    answered[looked] = known
    replica.note_duplicates(reserved_before(asked, found.answers, replica.place.group))
    if answered.all():
        return Stepped(found, found_at)
    logged = await _logged(replica, take_steps(record, ~answered), caller, deadline_s)
    return Stepped(_woven(answered, _chosen(found, known), logged.answers), max(found_at, logged.log_index))


async def _found(replica: Replica, asked: StepRecord, deadline_s: float) -> StepAnswers:
    """Return what is on record for the chains of some steps: as far as this replica has applied its log, but for ASK
    as of now."""
    try:
        async with asyncio.timeout_at(deadline_s):
            if (asked.steps["step"] == Step.ASK).any():
                await replica.barrier()
            return join_answers(
                [await replica.applier.run(partial(replica.machine.asked, part)) for part in _in_turns(asked)]
            )
    except TimeoutError:
        raise CallFailed(deadline_passed(_LATE)) from None


def _in_turns(asked: StepRecord) -> list[StepRecord]:
    """Cut steps of many chains of several legs, each of which is read by itself: the apply thread has records to apply
    in between."""
    turns = np.cumsum(asked.steps["legs"] > 1) // LINKED_MAX
    edges = [0, *(np.flatnonzero(np.diff(turns)) + 1).tolist(), len(turns)]
    return [slice_steps(asked, first, last) for first, last in pairwise(edges)]


async def _logged(replica: Replica, steps: StepRecord | LoneStep, caller: Caller, deadline_s: float) -> Stepped:
    """Log steps, but for those that are known to wait for what other groups have not decided."""
    if not replica.steps_in_doubt.are_known:
        return await _judged(replica, steps, caller, deadline_s)
    record = steps.record() if isinstance(steps, LoneStep) else steps
    waits, told = await replica.steps_in_doubt.still(record)
    if not waits.any():
        return await _judged(replica, steps, caller, deadline_s)
    await _attend(replica, take_steps(record, waits), told, caller)
    if waits.all():
        return Stepped(told, 0)
    judged = await _judged(replica, take_steps(record, ~waits), caller, deadline_s)
    return Stepped(_woven(waits, told, judged.answers), judged.log_index)


async def _judged(replica: Replica, steps: StepRecord | LoneStep, caller: Caller, deadline_s: float) -> Stepped:
    done = await replica.step(steps, caller, deadline_s)
    answers = done.whole_answer()
    if answers.answers["flags"].any():
        replica.note_duplicates(reserved_before(done.record, answers.answers, replica.place.group))
        if (answers.answers["flags"] & IN_DOUBT).any():
            await replica.steps_in_doubt.note(done.record, answers.answers)
            await _attend(replica, done.record, answers, caller)
    return Stepped(answers, done.log_index)


async def _attend(replica: Replica, record: StepRecord, answers: StepAnswers, caller: Caller) -> None:
    """Do what can be done for steps in doubt: end what is overdue, and name what they wait for."""
    doubts = np.flatnonzero(answers.answers["flags"] & IN_DOUBT)
    accounts, which = np.unique(accounts_in_doubt(record, answers.answers, doubts), axis=0, return_inverse=True)
    await _end_overdue(replica, accounts.reshape(-1, 2))
    if caller.epoch is None and caller.attempt > 1:  # as recovery workers send
        aheads = await _ahead_on(replica, accounts)
        for number, at in zip(doubts.tolist(), which.reshape(-1).tolist(), strict=True):
            if (ahead := aheads[at]) is not None:
                answers.answers["digest"][number] = np.void(ahead.digest)
                answers.answers["timestamp"][number] = ahead.hops


async def _end_overdue(replica: Replica, accounts: Words) -> None:
    """Have the holds on accounts, shape (n, 2), ended that are past their deadline: nobody else hurries."""
    machine = replica.machine

    def overdue() -> list[OpenChain]:
        rows = machine.book.find_accounts(accounts)
        return machine.opened_at(machine.overdue_on(rows[rows >= 0], replica.now_ns()), BLOCKING_MAX)

    replica.chains_ended.drive(await replica.applier.run(overdue))


async def _ahead_on(replica: Replica, accounts: Words) -> list[Ahead | None]:
    """Return, for each pair of accounts, shape (n, 4), the greatest transaction that is waited for there: see
    `engine.service.recovery.outbox`. None is left out, or a circle behind others that wait would never be found."""
    machine, circles, found = replica.machine, replica.circles, list[Ahead | None]()

    def blocking(pairs: Words) -> list[dict[bytes, bytes]]:
        opened = (machine.chains_on(machine.book.find_accounts(pair.reshape(2, 2))) for pair in pairs)
        return [_digests(machine.book, one) for one in opened]

    for first in range(0, len(accounts), DOUBTS_MAX):
        for chains in await replica.applier.run(partial(blocking, accounts[first : first + DOUBTS_MAX])):
            found.append(None if any(map(circles.waited_for, chains.values())) else circles.ahead(chains))
    return found


def _digests(book: Book, opened: OpenAt) -> dict[bytes, bytes]:
    """Return those of the oldest of some open chains, each with its id."""
    oldest = opened[np.argsort(opened[:, RESERVED_NS], kind="stable")[:BLOCKING_MAX], 0]
    return {chain[2:].tobytes(): chain[:2].tobytes() for chain in book.tables.chains[oldest, :4]}


def _accepts(found: StepAnswers, steps: npt.NDArray[np.uint8]) -> npt.NDArray[np.bool_]:
    """Whether each step would change the state that was found for it, shape (s,)."""
    same = (found.answers["flags"] & OTHER_CHAIN) == 0
    accepted: npt.NDArray[np.bool_] = _ACCEPTED[found.answers["state"], steps] & same
    return accepted


def _chosen(answers: StepAnswers, wanted: npt.NDArray[np.bool_]) -> StepAnswers:
    """Return the answers for which `wanted`, shape (s,), is set."""
    lengths, values = _runs(wanted)
    parts = split_answers(answers, lengths)
    return join_answers([part for part, is_wanted in zip(parts, values, strict=True) if is_wanted])


def _woven(first: npt.NDArray[np.bool_], ones: StepAnswers, others: StepAnswers) -> StepAnswers:
    """Put two sets of answers in one order: where `first`, shape (s,), is set the next of `ones`, else of `others`."""
    lengths, values = _runs(first)
    from_ones = iter(split_answers(ones, [length for length, one in zip(lengths, values, strict=True) if one]))
    from_others = iter(split_answers(others, [length for length, one in zip(lengths, values, strict=True) if not one]))
    return join_answers([next(from_ones if one else from_others) for one in values])


def _runs(flags: npt.NDArray[np.bool_]) -> tuple[list[int], list[bool]]:
    """Return the lengths and values of the runs of equal flags, shape (s,), s > 0."""
    starts = np.concatenate(([0], np.flatnonzero(np.diff(flags)) + 1))
    return np.diff(np.append(starts, len(flags))).tolist(), flags[starts].tolist()


# What a group checks of steps before it logs them: that they are whole, meant for it, and of the digest they name.
#
# A router or recovery worker of this engine never sends others; what fails here fails the whole call, and nothing is
# logged. The digest is computed anew from bodies and plan wherever the whole chain is carried, so that no replica's
# apply has to.

STEP_ROWS_MAX: Final = (LOG_RECORD_BYTES_MAX - (4 << 10)) // (RECORD_BYTES + 4 + STEP_AMOUNT.itemsize)
"""Legs of a chain over groups: every later step of it must fit into a log record too, even if each of its legs gives
something back."""

Flags = npt.NDArray[np.bool_]

_BALANCING: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_KNOWN: Final = np.zeros(256, np.bool_)
_KNOWN[[step for step in Step if step]] = True
_WHOLE: Final = np.zeros(256, np.bool_)
_WHOLE[list(WHOLE)] = True


def require_sound(record: StepRecord, group: int) -> bool:
    """Raise `CallFailed` (INVALID_ARGUMENT) unless `group` may log every step; return whether all are batched."""
    whole, batched = _WHOLE[record.steps["step"]], _are_batched(record, group)
    if batched and whole.all() and _are_right(record):
        return True
    if not batched:
        _require(_KNOWN[record.steps["step"]], Reason.STEPS_UNREADABLE, "step {} is of no kind that this engine knows")
        _require_plans(record, whole, group)
        if whole.any():
            _require_bodies(record, whole)
    if whole.any():
        _require_valid(record, whole)
        _require_digests(record, whole)
    return batched


def _are_batched(record: StepRecord, group: int) -> bool:
    """Whether this is, as nearly always, steps that are all batched, in which only bodies and digests may be wrong."""
    if len(record.steps) != len(record.rows):
        return False
    rows, sides = np.ascontiguousarray(record.rows), np.ascontiguousarray(record.sides)
    return bool(are_batched(step_words(record.steps), rows, sides, np.uint64(group)))


def _are_right(record: StepRecord) -> bool:
    """Whether batched steps that carry their whole chains have valid bodies and the digests that they name, as nearly
    always; what is wrong with one is for others to tell."""
    rows = np.ascontiguousarray(record.rows)
    if np.count_nonzero(faults_of(rows)):
        return False
    digests = batched_digests(rows, record.sides, record.steps["decider"])
    return digests.tobytes() == step_words(record.steps)[:, 2:4].tobytes()


def _require_plans(record: StepRecord, whole: Flags, group: int) -> None:
    """A group hears of chains that it takes part in, and each step has its place."""
    steps, first = record.steps, record.steps["first_row"]
    debit, credit = record.sides[:, 0], record.sides[:, 1]  # column by column: to reduce rows of two takes far longer
    known = np.maximum.reduceat(np.maximum(debit, credit), first) < GROUPS_MAX
    _require(known & (steps["decider"] < GROUPS_MAX), Reason.PLAN_DIFFERS, "step {} names a group that cannot be")
    runs = (debit == group) | (credit == group)
    runs_some, runs_all = np.logical_or.reduceat(runs, first), np.logical_and.reduceat(runs, first)
    decides = steps["decider"] == group
    elsewhere = ~decides & np.where(whole, runs_some, runs_all)
    for_decider = steps["step"] == Step.DECIDE
    for_all = (steps["step"] == Step.ASK) | (steps["step"] == Step.ABORT)
    fits = np.where(for_decider, decides, elsewhere | (decides & for_all))
    _require(fits, Reason.PLAN_DIFFERS, f"the plan of step {{}} gives group {group} no part in it")
    _require(steps["leg"] < steps["legs"], Reason.STEPS_UNREADABLE, "step {} names a leg that its chain does not have")
    reasons = (steps["reason"] != 0) == (steps["step"] == Step.ABORT)
    if not reasons.all():
        reasons |= measured(steps) & (flags_of(record.rows[first, 15]) & _BALANCING != 0)
    _require(reasons, Reason.STEPS_UNREADABLE, "step {} is an ABORT without a reason, or has one and is not")


def _require_bodies(record: StepRecord, whole: Flags) -> None:
    """Whole chains consist of legs linked from the first to the last, and not too many."""
    steps = record.steps
    short = ~whole | (steps["rows"] <= STEP_ROWS_MAX)
    _require(short, ChainFault.CHAIN_TOO_LONG, f"the chain of step {{}} has more than {STEP_ROWS_MAX} legs: split it")
    last = np.zeros(len(record.rows), np.bool_)
    last[steps["first_row"] + steps["rows"] - 1] = True
    linked = (record.rows[:, 15] & LINKED_BIT) != 0
    closed = np.logical_and.reduceat(linked != last, steps["first_row"])
    ids = _ids(steps)
    named = (record.rows[steps["first_row"], 0] == ids[:, 0]) & (record.rows[steps["first_row"], 1] == ids[:, 1])
    _require(
        ~whole | (closed & named & (steps["legs"] == steps["rows"])),
        Reason.STEPS_UNREADABLE,
        "the rows of step {} are not the whole chain that it names",
    )


def _require_valid(record: StepRecord, whole: Flags) -> None:
    """Whole chains consist of valid legs."""
    steps, faults = record.steps, _faults(record, whole)
    if faults.any():
        row = int(np.flatnonzero(faults)[0])
        reason, field, message = fault_text(int(faults[row]))
        step = int(np.searchsorted(steps["first_row"], row, "right")) - 1
        raise CallFailed(invalid(reason, message, field=field, item=step))


def _faults(record: StepRecord, whole: Flags) -> npt.NDArray[np.uint16]:
    if whole.all():
        return faults_of(np.ascontiguousarray(record.rows))
    carried = np.repeat(whole, record.steps["rows"])
    faults = np.zeros(len(record.rows), np.uint16)
    faults[carried] = faults_of(record.rows[carried])
    return faults


def _require_digests(record: StepRecord, whole: Flags) -> None:
    batched = whole & (record.steps["rows"] == 1)
    same = ~whole
    same[batched] = _has_batched_digests(record, batched)
    for step in np.flatnonzero(whole & ~batched).tolist():
        same[step] = _digest(record, step) == record.steps["digest"][step].tobytes()
    _require(same, Reason.PLAN_DIFFERS, "step {} names another digest than that of its bodies and plan")


def _has_batched_digests(record: StepRecord, batched: Flags) -> Flags:
    """Return whether each of the `batched` steps has its digest."""
    which = batched if not batched.all() else slice(None)  # mostly all: nothing is copied
    steps = record.steps[which]
    rows = steps["first_row"] if len(steps) != len(record.rows) else slice(None)
    bodies: Words = np.ascontiguousarray(record.rows[rows])
    digests = batched_digests(bodies, record.sides[rows], steps["decider"]).view(np.uint64)
    named = step_words(steps)[:, 2:4]
    same: Flags = (digests[:, 0] == named[:, 0]) & (digests[:, 1] == named[:, 1])
    return same


def _digest(record: StepRecord, step: int) -> bytes:
    """A plan on record must pass as it is read since accounts have moved, or nobody could ask for its outcome: it may
    take more groups by now, and a leg that was refused for naming other accounts than what it follows has gone with its
    own."""
    one = record.steps[step]
    first, last = int(one["first_row"]), int(one["first_row"]) + int(one["rows"])
    sides = tuple(Side(debit, credit) for debit, credit in record.sides[first:last].tolist())
    chain = chain_of(np.ascontiguousarray(record.rows[first:last]).tobytes(), Plan(sides, int(one["decider"])))
    if len(chain.groups) > CHAIN_GROUPS_MAX and Step(one["step"]) in JUDGED:
        message = f"the chain of step {step} takes {len(chain.groups)} groups, more than {CHAIN_GROUPS_MAX}"
        raise CallFailed(invalid(Reason.PLAN_DIFFERS, message, item=step))
    accounts, inner = record.rows[first:last, 2:6], inner_originals(chain.rows).items()
    if any(sides[leg] != sides[of] and (accounts[leg] == accounts[of]).all() for leg, of in inner):
        message = f"the chain of step {step} has a leg that runs elsewhere than the one that it follows"
        raise CallFailed(invalid(Reason.PLAN_DIFFERS, message, item=step))
    return chain.digest


def _ids(steps: npt.NDArray[np.void]) -> Words:
    return np.ascontiguousarray(steps["chain_id"]).view(np.uint64).reshape(-1, 2)


def _require(holds: Flags, reason: str, message: str) -> None:
    if not holds.all():
        step = int(np.flatnonzero(~holds)[0])
        raise CallFailed(invalid(reason, message.format(step), field="steps", item=step))
