"""Drives the two-phase commit of one transfer or chain through callbacks, so that it usually needs no task or timer.

The driver sends the steps that the rules choose (`engine.core.cross_group.driver`), waits for all of their responses,
and repeats. It can return to the coordinator of an earlier attempt, and stops with an exception for any other new plan.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Final, TypeAlias

from engine.commit_driver.items import Origin, StepItem
from engine.commit_driver.lanes import Lane, Lanes
from engine.core.cross_group.driver import REPLANNING_CONTEXT, ROUTER_CONTEXT, build_reserve_step, record_response
from engine.core.cross_group.plan import (
    PlannedTransaction,
    build_transaction,
    contains_original,
    original_ids,
    originals_within_chain,
)
from engine.core.cross_group.prepare_order import is_ordered
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState, took_effect
from engine.core.cross_group.step_record import step_time_ns
from engine.core.cross_group.step_responses import IN_DOUBT, ON_RECORD, OTHER_TRANSACTION, SHORT, StepReply
from engine.core.cross_group.withdrawal import find_bound_coordinator
from engine.core.outcomes import Outcome
from engine.core.replanning import WITHHOLDING_FLAGS
from engine.pacing.waits import STALL_ROUNDS
from engine.rpc.faults import (
    IDS_NOT_CLAIMED,
    WITHDRAWAL_REASONS,
    CallFailed,
    Fault,
    Logged,
    Reason,
    after_unknown,
    outcome_unknown,
    stale_placement,
    unavailable,
)
from engine.rpc.groups.group_client import IDS_CLAIMED
from engine.rpc.groups.outages import (
    DOWN_GROUP_BASE,
    OutageDetector,
    build_blocked_fault,
    has_blocked_wait_ended,
    is_outage,
)

LOG: Final = logging.getLogger(__name__)

RECALL_UNAVAILABLE: Final = unavailable(
    Reason.BUCKETS_CONTENDED,
    "this request needs funds from other buckets of a split account, and its group has not collected them; "
    "retry with the same ids",
)
WITHDRAWN_PAUSE_S: Final = 0.2
"""How long a transaction that has stepped back lets the others go first. Recovery workers retry twice in that time."""
STUCK_PAUSE_S: Final = 0.02
STUCK_PAUSE_DIVISOR: Final = 4
"""Steps that made no progress are retried after the time waited so far, divided by this number.

A long wait then causes little load and little extra delay.
"""
RETRY_S_MIN: Final = 0.1
"""For `STALL_ROUNDS` rounds more than this time, a step that is blocked at a loaded group joins each request to it."""
_MISSING_ORIGINAL_REASONS: Final = (Outcome.FOLLOWED_MISSING, Outcome.ACCOUNT_IS_SPLIT)
_RESERVE, _ABORT, _WITHDRAWN = Step.RESERVE, Step.ABORT, State.WITHDRAWN


class PlanWithdrawn(Exception):
    """Raised if a chain that no group has prepared needs a new plan, because of its amounts or an earlier attempt."""


class OriginalElsewhere(Exception):
    """Raised if the transfer being committed, released or reversed ran in other groups than the plan assumes.

    The group that reported this has logged nothing for the new transaction.
    """

    def __init__(self, transaction: PlannedTransaction) -> None:
        super().__init__("the original transfer has a different plan")
        self.transaction = transaction


class RouteDoubted(Exception):
    """Raised if a participant reports an account split, or misses an original in a way that a split could explain."""


class BucketUnderfunded(CallFailed):
    """Raised if a group's recall did not fund its bucket of a split account for a step, which it has not logged."""

    def __init__(self, transaction: PlannedTransaction, *, has_leg: bool) -> None:
        """`transaction` may be an earlier attempt. `has_leg` is False if the recall ended without naming a leg."""
        super().__init__(RECALL_UNAVAILABLE)
        self.transaction, self.has_leg = transaction, has_leg


Ending: TypeAlias = TransactionState | Exception
"""The decision to report, or the reason why a driver has stopped without one."""
ReviseDecision: TypeAlias = Callable[["TransactionDriver", StepCommand], Awaitable[StepCommand]]
OnEnd: TypeAlias = Callable[["TransactionDriver", Ending], None]


class TransactionDriver:
    """Sends the steps of one transaction, and stores the states that its groups report. Use it on the event loop."""

    replayed: bool | None = None
    """Whether the first group to report a state had logged the transaction before. None until a group reports one."""
    is_begun = False
    """Whether a group has logged the transaction although no state was reported to this driver."""
    has_lost_response = False
    """Whether a group may have logged a step whose response was lost."""
    doubts_route = False
    """Whether to stop with `RouteDoubted` once, instead of having the transfer refused for a missing original."""
    knows_attempts = False
    """Whether the plan allows for earlier attempts, because its groups were queried before it was made."""
    mismatched_leg: int | None = None
    """The index of a leg whose accounts differ from those of its original transfer, in whose groups it runs.

    If one of those accounts has moved, a group rejects every plan as stale. The driver then has the chain refused.
    """
    revise_decision: ReviseDecision | None = None
    """Returns the step to send in place of a DECIDE. It raises `CallFailed`."""
    on_end: OnEnd | None = None
    _round_ended: asyncio.Future[None] | None = None
    _fences: dict[int, TransactionState] | None = None
    _errors: tuple[Exception, ...] = ()
    _asked_groups: tuple[int, ...] = ()
    _stuck_since_s: float | None = None
    _down_group: int | None = None
    """The group whose outage blocks a step of the latest round, through another open transaction."""
    _deferred_fault: Fault | None = None
    """The fault of a group that is full. It is reported after all prepares are withdrawn."""
    _sent_s, _pending_steps = 0.0, 0
    _has_news = _has_made_way = _is_reported = _has_queried = _has_other_plan = _has_changed_coordinator = False

    def __init__(self, own: PlannedTransaction, lanes: Lanes, origin: Origin) -> None:
        """Create a driver without sending anything."""
        self.own, self.lanes, self.origin = own, lanes, origin
        self.context = REPLANNING_CONTEXT if origin.plan_flags else ROUTER_CONTEXT
        self.states: dict[int, TransactionState] = {}
        self.log_indexes: dict[int, int] = {}

    @property
    def may_be_on_record(self) -> bool:
        """Whether any group has logged, or may have logged, a step of this transaction."""
        return bool(self.is_begun or self.states or self.has_lost_response or self._fences or self._pending_steps)

    def start(self, on_end: OnEnd) -> None:
        """Send steps until the decision may be reported, and then call `on_end`, possibly before returning.

        The remaining steps follow in the background. After an exception, the driver can be started again.
        """
        self.on_end, self._has_news = on_end, True
        self._continue()

    async def drive_to_decision(self) -> TransactionState:
        """Do the work of `start`, and return the decision or raise the exception."""
        ended: asyncio.Future[Ending] = asyncio.get_running_loop().create_future()
        self.start(lambda _, ending: None if ended.done() else ended.set_result(ending))
        if isinstance(ending := await ended, Exception):
            raise ending
        return ending

    async def run_round(self, commands: Sequence[StepCommand]) -> bool:
        """Send some steps, and return whether their responses brought any news. Raises the exceptions of `start`."""
        self._send_round(commands)
        self._round_ended = asyncio.get_running_loop().create_future()
        await self._round_ended
        if self._errors:
            raise self._take_error()
        return self._has_news

    def choose_steps(self) -> tuple[TransactionState | None, Sequence[StepCommand]]:
        """Return the decision if it may be reported, and the steps to send next.

        If a chain's groups do not all prepare at once and one of them refuses, the later groups are still asked once.
        They may refuse an earlier leg, and a single group would report that refusal.
        """
        states = self.states
        decision, commands = self.lanes.rules.choose(
            self.own, self._fences | states if self._fences else states, self.context
        )
        if len(commands) == 1 and commands[0].step is _ABORT:
            chain = commands[0].transaction
            groups = [group for group in chain.participants if group not in states and group not in self._asked_groups]
            is_refused = bool(groups) and any(logged.state is State.REFUSED for logged in states.values())
            if is_refused and chain.coordinator not in states and (chain.plan.resolved or is_ordered(chain)):
                return decision, [build_reserve_step(chain, group, self.context) for group in groups]
        return decision, commands

    def mark_in_doubt(self, error: CallFailed) -> CallFailed:
        """Return the error to report, changed to "outcome unknown" if a group may have logged a step."""
        return CallFailed(mark_in_progress(error.fault, self.own.leg_count)) if self.may_be_on_record else error

    def record_reply(self, group: int, reply: StepReply, log_index: int) -> None:
        """Store the state that a group has reported."""
        logged, previous = reply.logged, self.states.get(group)
        if logged is not None and logged.state is _WITHDRAWN:
            fences = self._fences = self._fences or {}
            self._has_news |= fences.get(group) != logged
            fences[group], logged = logged, None
        if logged is not None:
            if self.replayed is None:
                self.replayed = bool(reply.flags & ON_RECORD)
            if logged.transaction is not self.own:
                logged, self._has_other_plan = self._intern(logged), True
        record_response(self.states, group, logged)
        self._has_news |= self.states.get(group) != previous
        if log_index > self.log_indexes.get(group, 0):
            self.log_indexes[group] = log_index

    def _intern(self, logged: TransactionState) -> TransactionState:
        """Keep one object per distinct transaction, because transactions compare by identity."""
        for known in (self.own, *[state.transaction for state in self.states.values()]):
            if known.digest == logged.transaction.digest:
                return logged if known is logged.transaction else logged._replace(transaction=known)
        return logged

    # ---- Rounds ----

    def _continue(self, *, has_paused: bool = False) -> None:
        """Start the next round, pause or stop."""
        try:
            if self._errors:
                self._stop(self._take_error())
            elif has_paused or not self._pause():
                self._advance()
        except Exception as error:  # The other transactions of the same response must continue.
            if self.on_end is None and not isinstance(error, CallFailed):
                LOG.exception(
                    "cross-group transaction %s has its outcome, but sending that outcome to its groups failed; "
                    "their recovery workers will finish it",
                    self.own.transaction_id.hex(),
                )
            self._stop(self.mark_in_doubt(error) if isinstance(error, CallFailed) else error)

    def _advance(self) -> None:
        if self._has_other_plan and self._return_to_first_coordinator():
            return
        decision, commands = self.choose_steps()
        if decision is not None or self._is_reported:
            self._is_reported = True
            if decision is not None:
                self._stop(decision)
            self._send_round(commands)
        elif not commands and self._deferred_fault is not None:
            self._give_up(self._deferred_fault)
        elif not commands and self.context.must_withdraw:
            self._stop(PlanWithdrawn())
        elif not commands:
            self._has_news = False
            self._continue()
        elif not (self.states or self.is_begun) and (outage := self._find_outage()) is not None:
            self.lanes[outage.group].sender.spawn(self._wait_for_group(outage))
        elif self.revise_decision is not None and any(command.step is Step.DECIDE for command in commands):
            self.lanes[self.own.coordinator].sender.spawn(self._send_revised(self.revise_decision, commands))
        else:
            self._send_round(commands)

    def _return_to_first_coordinator(self) -> bool:
        """Give the plan the coordinator of a withdrawn attempt, if there may be one, and return whether it changed.

        A withdrawn prepare looks released to any other coordinator's plan, so the same groups are queried again.
        """
        is_single_dependent = self.own.leg_count == 1 and bool(original_ids(self.own.rows))
        needs_chain = is_single_dependent and bool(self.origin.plan_flags & WITHHOLDING_FLAGS)
        may_be_replanned = needs_chain or (self.context.may_be_replanned and not is_single_dependent)
        coordinator = find_bound_coordinator(self.own, self.states, may_be_replanned=may_be_replanned)
        if self._has_changed_coordinator or coordinator is None:
            return False
        groups, self.states, self._fences, self.replayed = list(self.states), {}, None, None
        # Only a chain with a resolved plan can have another coordinator than its originals.
        if needs_chain or (not (self.knows_attempts or self.own.plan.resolved) and _depends_on_other_chain(self.own)):
            self.context = self.context._replace(must_withdraw=needs_chain)
            self._stop(PlanWithdrawn())
            return True
        self.own = build_transaction(self.own.rows, self.own.plan._replace(coordinator=coordinator))
        self._has_changed_coordinator = True
        self._send_round([StepCommand(Step.ASK, group, self.own) for group in groups])
        self._has_news = True
        return True

    def _give_up(self, fault: Fault) -> None:
        """Report the deferred fault, unless another group has an earlier attempt with a different plan."""
        if self._has_queried:
            fault = fault._replace(group=None)  # That field names a group that does not respond.
            self._stop(CallFailed(after_unknown(fault) if self.may_be_on_record else fault))
        else:
            groups = [group for group in self.own.groups if group not in self.states and group != fault.group]
            self._has_queried = True
            self._send_round([StepCommand(Step.ASK, group, self.own) for group in groups])
            if not groups:
                self._give_up(fault)

    def _find_outage(self) -> OutageDetector | None:
        for group in self.own.groups:
            if (outage := self.lanes[group].client.outage).is_suspected:
                return outage
        return None

    async def _wait_for_group(self, outage: OutageDetector) -> None:
        """Withhold the prepares until a suspected group responds, because they would lock money during its outage.

        The request may be a retry. Its fault therefore never says "not logged", and a coordinator that is up is first
        queried for the outcome.
        """
        origin, coordinator = self.origin, self.own.coordinator
        build_fault = partial(outage.build_fault, is_write=True, may_be_logged=True)
        try:
            if outage.is_down and not self.lanes[coordinator].client.outage.is_suspected:
                replayed = self.replayed
                await self.run_round([StepCommand(Step.ASK, coordinator, self.own)])
                if not any(state.transaction is self.own and took_effect(state) for state in self.states.values()):
                    self.states, self.replayed = {}, replayed  # Any other outcome needs the records of all groups.
            if outage.is_suspected and not self.states:
                with outage.admit(origin.deadline_s, build_fault(), origin) if outage.is_down else nullcontext():
                    if not await outage.wait_for_change(origin.deadline_s):
                        raise CallFailed(build_fault())
        except CallFailed as error:
            self._errors += (CallFailed(after_unknown(error.fault)),)
        except Exception as error:
            self._errors += (error,)
        self._continue(has_paused=True)

    def _pause(self) -> bool:
        """Return whether the next round must wait, and if so schedule it. Raises `CallFailed` if no time is left."""
        if self._is_reported:
            return not self._has_news  # A recovery worker continues.
        if self._has_news and not self._has_made_way:
            self._stuck_since_s = None
            return False
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        left_s = self.origin.deadline_s - now_s
        if self._has_made_way:
            if left_s < STUCK_PAUSE_S:  # Each withdrawal is news, so nothing else ends a series of them.
                raise CallFailed(self._build_timeout_fault())
            self._has_made_way, pause_s = False, min(WITHDRAWN_PAUSE_S, left_s / 2)
        elif (lane := self._find_lane_to_follow(now_s)) is not None:
            self._stuck_since_s, self._sent_s = self._stuck_since_s or now_s, now_s
            lane.retry_with_next_request(partial(self._continue, has_paused=True))
            return True
        elif self._stuck_since_s is None:  # The step probably waits for a delayed final step, and can follow it.
            self.lanes.background.hurry()
            self._stuck_since_s = self._sent_s = now_s
            return False
        else:
            left_s -= max(STUCK_PAUSE_S, 2 * (now_s - self._sent_s))
            is_over = left_s < 1e-6 or self.origin.is_cancelled  # A shorter pause may not advance the clock.
            if self._down_group is not None and (
                is_over or has_blocked_wait_ended(self._stuck_since_s, self.origin.deadline_s)
            ):
                raise CallFailed(after_unknown(build_blocked_fault(self._down_group)))
            if is_over:
                raise CallFailed(self._build_timeout_fault())
            self.lanes.background.hurry()
            pause_s = min(left_s, max(STUCK_PAUSE_S, (now_s - self._stuck_since_s) / STUCK_PAUSE_DIVISOR))
        self._sent_s = now_s + pause_s
        loop.call_later(pause_s, lambda: self._continue(has_paused=True))
        return True

    def _find_lane_to_follow(self, now_s: float) -> Lane | None:
        """Return the lane of a blocked step, if the step should be repeated with that lane's next request."""
        retries_s = RETRY_S_MIN + STALL_ROUNDS * self.lanes.compute_round_s()
        has_time = now_s + retries_s < self.origin.deadline_s and not self.origin.is_cancelled
        is_recent = now_s - (self._stuck_since_s or now_s) < retries_s
        if not (has_time and is_recent and self._down_group is None and (commands := self.choose_steps()[1])):
            return None
        return lane if (lane := self.lanes[commands[0].group]).is_loaded else None

    def _build_timeout_fault(self) -> Fault:
        groups = " and ".join(map(str, [command.group for command in self.choose_steps()[1]] or self.own.groups))
        noun, ids = _name_transaction(self.own.leg_count)
        return outcome_unknown(
            f"group {groups} gave this {noun} no outcome within the deadline; the money may have moved: retry with "
            f"the same {ids}"
        )

    async def _send_revised(self, revise: ReviseDecision, commands: Sequence[StepCommand]) -> None:
        try:
            self._send_round(
                [await revise(self, command) if command.step is Step.DECIDE else command for command in commands]
            )
        except Exception as error:
            self._errors += (error,)
            self._continue()

    def _stop(self, ending: Ending) -> None:
        on_end, self.on_end = self.on_end, None
        if on_end is not None:
            on_end(self, ending)

    def _send_round(self, commands: Sequence[StepCommand]) -> None:
        """Queue steps. Raises `CallFailed` before it queues any if a group is unknown, or too busy for new work."""
        lanes, self._has_news, self._down_group = self.lanes, False, None
        for group in () if self.states or self.is_begun else self.own.groups:
            if (fault := lanes[group].overload_fault) is not None and not is_outage(fault):  # See `_wait_for_group`.
                raise CallFailed(fault)
        if len(commands) == 1:
            self._send(lanes[commands[0].group], commands[0])
        elif commands:
            for lane, command in [(lanes[command.group], command) for command in commands]:
                self._send(lane, command)

    def _send(self, lane: Lane, command: StepCommand) -> None:
        """Queue one step. It carries the placement epoch until a group has logged the transaction."""
        time_ns = step_time_ns(command, self.states, self.origin.abort_ns)
        # A withdrawal frees the id of a single transfer, so its group must check an unclaimed id again.
        may_retake_id = command.step is _RESERVE and self.own.leg_count == 1 and IDS_CLAIMED not in self.origin.marks
        is_open = bool(self.states) or (self.is_begun and not may_retake_id)
        item = StepItem(self.origin, command, time_ns, self._on_reply, is_open=is_open)
        self._pending_steps += 1
        if command.step is _RESERVE and command.group not in self._asked_groups:
            self._asked_groups += (command.group,)
        elif command.attempt_ns and command.step is Step.RELEASE and not self.context.must_withdraw:
            self._has_made_way = True
        if self._is_reported:
            self.lanes.background.schedule(command.group, item, item.row_count)
        else:
            lane.put(item)

    # ---- Responses ----

    def handle_response(self, command: StepCommand, reply: StepReply | Fault, log_index: int) -> None:
        """Store the state or the error that the response to a step reports, without sending the next steps."""
        if not isinstance(reply, StepReply):
            self._on_fault(command, reply)
        elif not (reply.reason or reply.flags > ON_RECORD) or self._examine(command, reply):
            self.record_reply(command.group, reply, log_index)

    def _withdraw_before(self, fault: Fault) -> None:
        """Have all prepares withdrawn, and then report the fault of a group that cannot take the transaction now."""
        self._has_news |= self._deferred_fault is None
        self._deferred_fault, self.context = fault, self.context._replace(must_withdraw=True)

    def _on_reply(self, item: StepItem, reply: StepReply | Fault) -> None:
        self.has_lost_response |= item.may_be_logged and item.command.step is not Step.ASK
        self.handle_response(item.command, reply, item.log_index)
        self._pending_steps -= 1
        if self._pending_steps:
            return
        if self._round_ended is None:
            self._continue()
        elif not self._round_ended.done():
            self._round_ended.set_result(None)
            self._round_ended = None

    def _examine(self, command: StepCommand, reply: StepReply) -> bool:
        """Note the consequences of an unusual response, and return whether it reports a state for this id."""
        error: Exception | None = None
        is_other = bool(reply.flags & OTHER_TRANSACTION)
        if reply.flags & SHORT:
            error = BucketUnderfunded(command.transaction, has_leg=bool(reply.reason))
        elif is_other and reply.logged is not None and contains_original(reply.logged.transaction, self.own):
            if self._is_refused(command.transaction):  # Every later plan would lead back to this one.
                self._has_news = True
                return False
            error = OriginalElsewhere(reply.logged.transaction)
        elif self.doubts_route and command.step is _RESERVE and reply.reason in _MISSING_ORIGINAL_REASONS:
            self.doubts_route = False
            self._errors += (RouteDoubted(),)
        elif reply.reason == Outcome.ACCOUNT_IS_SPLIT and command.step is _ABORT:  # One of the ids has a claim.
            error = CallFailed(IDS_NOT_CLAIMED)
        elif reply.reason == Outcome.ACCOUNT_IS_SPLIT and command.transaction.leg_count > 1:
            error = RouteDoubted()
        elif reply.reason == Outcome.ACCOUNT_IS_SPLIT:
            error = CallFailed(stale_placement("an account of this transfer was split; retry with the same id"))
        elif reply.flags & IN_DOUBT and reply.reason == Outcome.CHAIN_ABORTED and not self.context.must_withdraw:
            self.context, self._has_news = self.context._replace(must_withdraw=True), True
        elif reply.flags & IN_DOUBT and not reply.reason:  # A recall may log the step later.
            self.has_lost_response = True
        elif reply.flags & IN_DOUBT and DOWN_GROUP_BASE <= reply.position < 2 * DOWN_GROUP_BASE:
            self._down_group = reply.position - DOWN_GROUP_BASE
        if error is not None:
            self._errors += (error,)
        return error is None

    def _is_refused(self, transaction: PlannedTransaction) -> bool:
        """Return whether a participant has refused a plan, so that the others are asked only for their reasons."""
        return any(
            logged.state is State.REFUSED and logged.transaction is transaction for logged in self.states.values()
        )

    def _on_fault(self, command: StepCommand, fault: Fault) -> None:
        is_own_prepare = command.step is _RESERVE and command.transaction.digest == self.own.digest
        if is_own_prepare and fault.reason == Reason.PLACEMENT_STALE and self.mismatched_leg is not None:
            # The coordinator replaces this reason with the more precise one.
            coordinator, reason = self.own.coordinator, Outcome.FOLLOWED_MISSING
            abort = StepCommand(_ABORT, coordinator, self.own, reason=reason, leg=self.mismatched_leg)
            self._send(self.lanes[coordinator], abort)
        elif fault.reason in WITHDRAWAL_REASONS and self._round_ended is None:
            self.has_lost_response |= fault.logged is Logged.UNKNOWN
            self._withdraw_before(fault._replace(item=None, group=command.group))
        else:
            self.has_lost_response |= fault.logged is Logged.UNKNOWN
            self._errors += (CallFailed(fault),)

    def _take_error(self) -> Exception:
        """Choose one of a round's errors, preferring a reason to plan again, and then an unknown outcome."""
        errors, self._errors = self._errors, ()
        failures = [error for error in errors if type(error) is CallFailed]
        if len(failures) < len(errors):
            return next(error for error in errors if type(error) is not CallFailed)
        return self.mark_in_doubt(max(failures, key=lambda error: error.fault.logged is Logged.UNKNOWN))


def mark_in_progress(fault: Fault, leg_count: int = 1) -> Fault:
    """Return the fault to report for a transaction of which a group may have logged a step."""
    if fault.logged is Logged.UNKNOWN or fault.reason == Reason.ROUTER_CUT_OFF:  # Clients act on that reason.
        return after_unknown(fault)
    noun, ids = _name_transaction(leg_count)
    message = f"{fault.message} (the {noun} is in progress, and the money may have moved; retry with the same {ids})"
    return outcome_unknown(message)._replace(group=fault.group)


def _depends_on_other_chain(chain: PlannedTransaction) -> bool:
    return chain.leg_count > 1 and len(original_ids(chain.rows)) > len(originals_within_chain(chain.rows))


def _name_transaction(leg_count: int) -> tuple[str, str]:
    return ("chain", "ids") if leg_count > 1 else ("transfer", "id")
