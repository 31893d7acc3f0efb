"""Checks that the model gives every recorded response, to writes and reads alike, in one serial order.

The order must respect real time. Two steps of one batch keep their order if either can affect the other's outcome
(`batch_contract`). A known difference overrules the model for one step, and the search then continues, so that a known
difference cannot hide an unknown one later in the same run.

With `unique_ids`, an attempt that ends in a fault may still have claimed its ids. Another transfer with such an id then
gets a conflict although the model has not stored the id, and only the claiming chain may post under that id afterwards.

A change of the period lock reaches one group after another. Until its response, either lock may refuse a transfer.
"""

import math
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Final, NamedTuple

from chaos.generator import operations
from chaos.generator.operations import Chain, Lock, Transfer
from chaos.serial_order import Conclusion, Span, find_serial_order
from engine.core.outcomes import Outcome
from tests.checker.batch_contract import are_ordered, list_limited_resources
from tests.checker.history import CheckedRead, History, Step, StepItem, to_command
from tests.checker.known_differences import Mismatch, find_known_difference
from tests.checker.model import INVALID, REFUSED, LedgerModel, Snapshot
from tests.checker.payments.commands import PaymentCommand
from tests.checker.period_locks import is_locked
from tests.checker.responses import FAULT, ID_REUSED, NOT_FOUND, POSTED, agrees, predict_response
from tests.checker.scenario import Command
from tests.checker.violations import Violation

ATTEMPTS_MAX: Final = 200_000

Predictor = Callable[[LedgerModel, StepItem], str]


def check_order(history: History, predict: Predictor = predict_response) -> None:
    """Raise `Violation` unless a valid order exists, and add the known differences that it uses to the history."""
    rules, spans = _Rules(history, predict), list(_build_spans(history))
    for allows_known in (False, True):  # The first search keeps a valid history from reporting a known difference.
        result = find_serial_order(
            spans,
            rules.initial_state,
            partial(rules.apply, allows_known=allows_known),
            fingerprint=lambda state: (state.snapshot.fingerprint, state.claims),
            attempts_max=ATTEMPTS_MAX,
        )
        if result.conclusion is Conclusion.SERIALIZABLE:
            break
    history.known |= result.state.known
    if result.conclusion is not Conclusion.SERIALIZABLE:
        step = result.blocked[0]
        got, expected = (set(text.split("; ")) for text in (step.response, rules.predict(result.state, step)))
        subject = "write" if step.chain else str(step).split()[0]
        raise Violation(
            "search is undecided" if result.conclusion is Conclusion.UNDECIDED else f"{subject} fits no serial order",
            f"`{step}` got {sorted(got - expected)} at {step.end_s:.4f} s; "
            f"in the longest valid order, one group responds {sorted(expected - got)}",
        )


class _State(NamedTuple):
    snapshot: Snapshot
    known: frozenset[str] = frozenset()
    claims: frozenset[tuple[str, Chain]] = frozenset()
    """The ids that a failed attempt has evidently claimed, each with the chain of that attempt."""


class _Rules:
    """Applies steps to one model, which moves between the states of the search."""

    def __init__(self, history: History, predict: Predictor) -> None:
        self._commands, self._predict, self._model = list(history.scenario.commands()), predict, LedgerModel()
        self.initial_state = _State(self._model.take_snapshot())
        self._current: Snapshot | None = None
        self._list_races = cache(partial(_list_races, [step for step in history.steps if step.response is not None]))
        self._locks = [step for step in history.steps if isinstance(step.item, Lock)]
        failed = [request for request in history.requests if request.faults and history.scenario.unique_ids]
        self._failed_chains = [(request.start_s, step.chain) for request in failed for step in request.steps]

    def predict(self, state: _State, step: Step) -> str:
        if state.snapshot is not self._current:
            self._model.restore(state.snapshot)
        self._current = state.snapshot if isinstance(step.item, CheckedRead) else None
        return self._predict(self._model, step.item)

    def apply(self, state: _State, step: Step, *, allows_known: bool) -> _State | None:
        if step.response.startswith(POSTED) and _is_claimed_by_another(state, step.chain):
            return None
        expected = self.predict(state, step)
        if not agrees(step.response, expected):
            if step.chain and (refused_state := self._lose_claim(state, step) or self._meet_lock_change(state, step)):
                return refused_state
            if not allows_known:
                return None
            mismatch = Mismatch(to_command(step.item), step.response, expected, self._commands, self._list_races(step))
            if (known := find_known_difference(mismatch)) is None:
                return None
            state = state._replace(known=state.known | {known.name})
            if not step.chain or step.response.startswith((INVALID, FAULT)):
                return state
            self._model.restore(state.snapshot)
            if known.moves_less:
                self._model.apply_capped(step.chain[0], int(step.response.split()[1]))
            else:
                self._model.apply(step.chain, is_refused=True)
        self._current = self._current or self._model.take_snapshot()
        return state._replace(snapshot=self._current)

    def _meet_lock_change(self, state: _State, step: Step) -> _State | None:
        """Return the state after a refusal by the lock before or after a concurrent change, or None if neither fits."""
        if step.response not in (REFUSED, Outcome.PERIOD_LOCKED.name) or not any(
            is_locked(step.chain, lock.item)
            for index, change in enumerate(self._locks)
            if step.overlaps(change)
            for lock in self._locks[max(0, index - 1) : index + 1]
        ):
            return None
        self._model.restore(state.snapshot)
        self._model.apply_under_lock(step.chain)
        self._current = self._model.take_snapshot()
        return state._replace(snapshot=self._current)

    def _lose_claim(self, state: _State, step: Step) -> _State | None:
        """Return the state after a chain's conflict with the claim of a failed attempt, or None if no claim fits."""
        for start_s, chain in self._failed_chains:
            ids = {leg.id for leg in chain} & {leg.id for leg in step.chain}
            if not ids or chain == step.chain or start_s >= step.end_s or _is_claimed_by_another(state, chain):
                continue
            self._model.restore(state.snapshot)
            if not ids.isdisjoint(self._model.transfers):
                continue
            self._model.apply(chain, is_refused=True)
            if agrees(step.response, self._predict(self._model, step.item)):
                self._model.restore(state.snapshot)
                if other_legs := tuple(leg for leg in step.chain if leg.id not in ids):
                    self._model.apply(other_legs, is_refused=True)
                self._current = self._model.take_snapshot()
                return state._replace(snapshot=self._current, claims=state.claims | {(name, chain) for name in ids})
        return None


def _is_claimed_by_another(state: _State, chain: Chain) -> bool:
    return any(holder != chain and leg.id == name for name, holder in state.claims for leg in chain)


def _list_races(steps: list[Step], step: Step) -> list[tuple[Command, Command]]:
    """Return the value of `Mismatch.races` for a step, without the commands that started after it had ended."""
    earlier = [other for other in steps if other.start_s < step.end_s]
    pairs = ((first, second) for first in filter(step.overlaps, earlier) for second in filter(first.overlaps, earlier))
    return [(to_command(first.item), to_command(second.item)) for first, second in pairs if first is not second]


def _build_spans(history: History) -> Iterator[Span[Step]]:
    limited = list_limited_resources(history.scenario.commands())
    ids = {step: _list_ids(step) for step in history.steps if step.response is not None}
    span_by_step = dict[Step, Span[Step]]()
    for request in history.requests:
        spans: list[Span[Step]] = []
        # A batch promises no order to a caller who has given up, and whose items the audit has resent one by one.
        is_ordered = not (request.operation.is_sent_once and request.faults)
        for step in filter(ids.__contains__, request.steps):
            concurrent = filter(step.overlaps, ids)
            sharing_ids = [other for other in concurrent if other is not step and ids[other] & ids[step]]
            is_posted, end_s = step.response.startswith(POSTED), step.end_s
            if history.scenario.unique_ids and step.response.startswith(ID_REUSED):
                # A conflict promises only that the id belongs to another transfer, which may still be pending.
                end_s = max([end_s, *(other.end_s for other in sharing_ids if other.chain)])
            earlier = tuple(
                span
                for span in spans
                if is_ordered
                and are_ordered(limited, span.operation.chain, step.chain, is_later_posted=step.response == POSTED)
            )
            earlier += tuple(span_by_step[other] for other in step.after)
            # Only a step that names the id of a refusal can observe that refusal.
            is_read_only = isinstance(step.item, CheckedRead | PaymentCommand)
            is_read_only |= bool(step.chain and not is_posted and not sharing_ids)
            # In virtual time, a caller's next request starts at the very instant of the last response.
            start_s = max([math.nextafter(step.start_s, math.inf), *(span.start for span in earlier)])
            # A lookup can show a refusal long before a retry gives that refusal its booking time. A posted transfer
            # keeps its booking time as its rank, because the groups' clocks may be far from the callers' clock.
            shown_s = [other.end_s for other in sharing_ids if not other.chain and NOT_FOUND not in other.response]
            rank = min([step.booked_s or end_s, *([] if is_posted else shown_s)])
            if _is_undisputed_refusal(step, sharing_ids):
                rank = start_s
            spans.append(Span(step, start_s, end_s, is_read_only, keys=_list_keys(step), after=earlier, rank=rank))
            span_by_step[step] = spans[-1]
        yield from spans


def _is_undisputed_refusal(step: Step, sharing_ids: list[Step]) -> bool:
    """Return whether a step is a refusal, and every concurrent step with one of its ids has found that id in use.

    The search tries such a refusal as early as possible. Its reason may have held only briefly, long before its booking
    time, and the search would otherwise try every order of the steps in between before it returns to that moment.
    """
    return (
        bool(step.chain)
        and not step.response.startswith((POSTED, ID_REUSED))
        and all(
            other.response.startswith(ID_REUSED) if other.chain else NOT_FOUND not in other.response
            for other in sharing_ids
        )
    )


def _list_ids(step: Step) -> set[str]:
    names = [name for leg in step.chain for name in (leg.id, leg.of)] or getattr(step.item, "id", "").split(",")
    return set(filter(None, names))


def _list_keys(step: Step) -> frozenset[str] | None:
    """Return the accounts and ids that a step uses, or None if it can use any."""
    if hasattr(step.item, "name"):
        return frozenset({*step.item.name.split(","), *_list_ids(step)})
    if step.chain or isinstance(step.item, Transfer | operations.History):
        return step.accounts | {*(name for leg in step.chain for name in (leg.debit, leg.credit)), *_list_ids(step)}
    return None
