"""Proves that a waiting transaction may be refused, so that a deadlock can end with a real refusal.

A step waits if an open transaction might bring the money that the step needs. The kernel cannot refuse the step,
because that transaction may already be posted at its coordinator. If it is not, one group could have validated the
waiting transaction first and refused it. The leader of the waiting step proves that in the background:

1. In one job on the apply thread, it reads the account's available amount without the amounts that open transactions
   have prepared, and lists those transactions. It stops unless the step requires more than that amount.
2. It then asks the coordinator of each listed transaction, and stops unless none of them has decided.
3. It adds the refusal to its later responses to the step. A recovery worker uses the refusal only if it must end the
   transaction anyway (`engine.service.recovery.deadlocks`).

The invariant is that the account had too little at the moment of step 1, counting every decided transaction. Step 2
must come second, because a decision is permanent: a transaction that is undecided then was undecided during step 1.
Step 1 needs no read barrier, because this replica has applied the waiting step, so its state is no older than the
request. Nothing is logged, and the next leader repeats the proof after a crash. `tests/model/refusal_proof.py` checks
these rules.

For example, Alice has 1, and an open chain would bring her 1 more. A payment of 2 from Alice waits for that chain,
which waits for the payment in another group. The chain's coordinator has not decided, so the payment is refused with
INSUFFICIENT_FUNDS, and the chain proceeds.

For a split account, step 1 uses the mark with which the step was logged, as the kernel does
(`engine.core.split.marks`). There is no proof for a leg whose amount depends on balances.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.account_controls import decode_control_row
from engine.core.cross_group.driver import AbortReason
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.required_funds import RequiredAmount, find_required_amount
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, StepResponses
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import AccountFlag
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome
from engine.core.split.buckets import AccountPresence, parse_bucket_report, read_states_at
from engine.core.split.marks import decode_marks, resolve_mark
from engine.core.split.pools import AccountSide, head_available, limited_side
from engine.service.recovery.step_sender import RecoveryStepSender
from engine.service.writing.applier import Applier
from engine.storage.state_machine import StateMachine

LOG: Final = logging.getLogger(__name__)

PROOFS_MAX: Final = 1024
"""Maximum number of waiting proofs, of finished proofs, and of transactions whose marks are kept."""
PROOFS_PER_JOB_MAX: Final = 16
"""Maximum number of proofs that share a job on the apply thread."""
OPEN_TRANSACTIONS_MAX: Final = 32
"""Maximum number of open transactions on an account for which a proof is attempted."""
_SIDE_BY_REASON: Final[dict[int, AccountSide]] = {
    Outcome.INSUFFICIENT_FUNDS: AccountSide.DEBIT,
    Outcome.CREDIT_LIMIT_EXCEEDED: AccountSide.CREDIT,
}


class _Claim(NamedTuple):
    """A refusal to prove for the transaction with a given digest."""

    digest: bytes
    refusal: AbortReason


class _Evidence(NamedTuple):
    """The amount that a claim's leg requires, and the encoded marks with which its step was logged."""

    required: RequiredAmount
    marks: bytes


class RefusalProver:
    """Proves refusals for the steps of recovery workers that wait in this group. Use it only on the event loop."""

    def __init__(self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int]) -> None:
        """Start without proofs. `now_ns` returns the timestamp that a new record would get."""
        self._machine, self._applier, self._now_ns = machine, applier, now_ns
        self._waiting = dict[_Claim, _Evidence]()
        self._marks_by_digest = dict[bytes, bytes]()
        self._proven = dict[_Claim, None]()
        self._task: asyncio.Task[None] | None = None
        self.sender: RecoveryStepSender | None = None
        """Sends the status queries. Nothing is proven until the node has set it."""

    def keep_marks(self, record: StepRecord, responses: StepResponses, marks: bytes) -> None:
        """Remember the encoded marks with which steps were logged, for those steps that are in doubt."""
        for digest in record.steps["digest"][responses.entries["flags"] & IN_DOUBT != 0] if marks else ():
            self._marks_by_digest[digest.tobytes()] = marks
            _forget_oldest(self._marks_by_digest)

    def request_proof(self, record: StepRecord, step_index: int, response: np.void) -> AbortReason | None:
        """Return the refusal in a step's in-doubt response if it is proven. Otherwise try to prove it for a retry."""
        refusal, step = AbortReason(int(response["reason"]), int(response["leg"])), record.steps[step_index]
        claim = _Claim(step["digest"].tobytes(), refusal)
        if claim in self._proven:
            return refusal
        is_new = claim not in self._waiting and len(self._waiting) < PROOFS_MAX
        if is_new and refusal.reason in _SIDE_BY_REASON and self.sender is not None:
            events = list(unpack(record.rows[int(step["first_row"]) :][: refusal.leg + 1].tobytes()))
            required = find_required_amount(events, is_credit_side=refusal.reason == Outcome.CREDIT_LIMIT_EXCEEDED)
            if required is not None:
                self._waiting[claim] = _Evidence(required, self._marks_by_digest.get(claim.digest, b""))
                if self._task is None or self._task.done():
                    self._task = asyncio.create_task(self._prove_waiting(self.sender), name="refusal proofs")
        return None

    def stop(self) -> None:
        """Cancel the proofs in progress."""
        if self._task is not None:
            self._task.cancel()

    async def _prove_waiting(self, sender: RecoveryStepSender) -> None:
        while claims := list(self._waiting.items())[:PROOFS_PER_JOB_MAX]:
            try:
                blockers_by_claim = await self._applier.run(partial(self._find_underfunded, claims))
                await asyncio.gather(*(self._confirm(*item, sender) for item in blockers_by_claim.items()))
            except Exception:
                LOG.exception(
                    "the check whether a waiting cross-group transaction must be refused failed and will be "
                    "repeated; if it keeps failing, report this as a bug"
                )
            for claim, _ in claims:
                del self._waiting[claim]

    def _find_underfunded(self, claims: Sequence[tuple[_Claim, _Evidence]]) -> dict[_Claim, list[PlannedTransaction]]:
        """Return the claims whose accounts have too little, each with the open transactions on its account.

        Runs on the apply thread. An overdue reservation prevents a proof, because its expiry frees money.
        """
        machine, ledger_state = self._machine, self._machine.ledger_state
        now_ns, deadline_ns = max(self._now_ns(), ledger_state.last_timestamp_ns), ledger_state.next_deadline_ns()
        blockers_by_claim = {}
        for claim, (required, marks) in claims if deadline_ns is None or deadline_ns > now_ns else ():
            rows = ledger_state.locate_accounts(np.frombuffer(required.account, np.uint64).reshape(1, 2))
            available = _read_decided_available(ledger_state, rows, claim.refusal.reason, marks)
            if (
                available is None
                or available >= required.amount
                or len(machine.open_queries.find_overdue_on(rows, now_ns))
            ):
                continue
            if len(references := machine.open_queries.find_transactions_on(rows)) <= OPEN_TRANSACTIONS_MAX:
                blockers = machine.open_queries.describe_oldest_open(references, OPEN_TRANSACTIONS_MAX)
                blockers_by_claim[claim] = [blocker.stored_state.transaction for blocker in blockers]
        return blockers_by_claim

    async def _confirm(self, claim: _Claim, blockers: Sequence[PlannedTransaction], sender: RecoveryStepSender) -> None:
        """Record a claim as proven if no coordinator has decided its transaction among `blockers`."""

        async def is_undecided(blocker: PlannedTransaction) -> bool:
            reply = await sender.ask(StepCommand(Step.ASK, blocker.coordinator, blocker))
            return reply is not None and (reply.logged is None or reply.logged.state is State.WITHDRAWN)

        if all(await asyncio.gather(*map(is_undecided, blockers))):
            self._proven[claim] = None
            _forget_oldest(self._proven)


def _forget_oldest(entries: dict[Any, Any]) -> None:
    if len(entries) > PROOFS_MAX:
        del entries[next(iter(entries))]


def _read_decided_available(
    ledger_state: LedgerState, rows: npt.NDArray[np.int64], reason: int, marks: bytes
) -> int | None:
    """Return how much an account's limit would allow if this group released its open transactions, in minor units.

    `rows` holds the account's table index, and `reason` selects the side. The result is None if the account has moved,
    has no limit or maximum on that side, or is split and has no mark.
    """
    if rows[0] < 0:
        return None
    (state,) = read_states_at(ledger_state.account_rows(), ledger_state.group, rows)
    report, side = parse_bucket_report(state), _SIDE_BY_REASON[reason]
    side_index = int(side is AccountSide.CREDIT)
    balance_max = decode_control_row(ledger_state.tables.controls[rows[0]].tolist()).balance_max if side_index else None
    is_limited = limited_side(report.bucket.flags) is side or balance_max is not None
    if not is_limited or report.bucket.flags & AccountFlag.SHARE:
        return None
    low, high = ledger_state.tables.in_doubt[rows[0]].reshape(2, 2)[side_index].tolist()
    available = head_available(report.bucket, side) + (balance_max or 0) + int(low | high << 64)
    if report.presence is AccountPresence.ACCOUNT:
        return available
    mark = next((mark for mark in decode_marks(marks) if mark.account == state["id"].tobytes()), None)
    return None if mark is None else available + resolve_mark(mark, report.bucket).elsewhere[side_index]
