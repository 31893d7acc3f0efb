"""Searches for an order of a history's steps in which the one-group model gives every recorded response.

The order must respect real time: a step that ended before another request started comes first. Two steps of one
batch keep their order if either can affect the other's outcome (`batch_contract`). A known difference overrules the
model for the steps that match its signature, and the search then continues, so a known difference cannot hide an
unknown one later in the same run.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.equality.acts import Read, Statement, Transfer
from tests.interleavings.batch_contract import are_ordered
from tests.interleavings.history import History, Step
from tests.interleavings.known_differences import KnownDifference, Mismatch
from tests.interleavings.model import POSTED, OneGroup, agrees


class Placement(NamedTuple):
    """A step in a candidate order."""

    step: Step
    excuse: KnownDifference | None
    """The known difference that overrules the model's response, if any."""


class OrderSearch:
    """A depth-first search over the orders of one history, which may use the given known differences."""

    def __init__(self, history: History, allowed: Sequence[KnownDifference]) -> None:
        self._history, self._allowed = history, allowed
        self._visited: set[tuple[frozenset[Step], str]] = set()
        self._depth = -1
        self.mismatch: Mismatch | None = None
        """After a failed search, the step at which the longest order ended."""

    def run(self) -> set[KnownDifference] | None:
        """Return the known differences that a valid order uses, or None if no order is valid."""
        steps = sorted(self._history.steps, key=lambda step: (step.end_s, step.index))
        order = self._extend([], OneGroup(), steps)
        return None if order is None else {excuse for _, excuse in order if excuse is not None}

    def _extend(self, order: list[Placement], model: OneGroup, remaining: list[Step]) -> list[Placement] | None:
        if not remaining:
            return order
        candidates = list(self._candidates(remaining))
        if len(candidates) > 1:
            state = frozenset(remaining), model.fingerprint()
            if state in self._visited:
                return None
            self._visited.add(state)
        is_model_current = True
        for step in candidates:
            model = model if is_model_current else _replay(order)
            is_read = isinstance(step.item, Read | Transfer | Statement)
            expected = model.apply(step.item)
            is_model_current = is_read
            placement = Placement(step, None)
            if not agrees(step.response, expected):
                mismatch = Mismatch(self._history, step, expected)
                excuse = next((known for known in self._allowed if known.response and known.response(mismatch)), None)
                if excuse is not None:
                    model, is_model_current = _replay(order), False
                if excuse is None or not model.impose(step.item, step.response):
                    if len(order) > self._depth:
                        self._depth, self.mismatch = len(order), mismatch
                    continue
                placement = Placement(step, excuse)
            complete = self._extend([*order, placement], model, [other for other in remaining if other is not step])
            if complete is not None or is_read:  # A read changes nothing, so placing it later cannot help.
                return complete
            is_model_current = False
        return None

    def _candidates(self, remaining: list[Step]) -> Iterator[Step]:
        """Yield each step that may come next."""
        for step in remaining:
            earlier = (other for other in remaining if other.request is step.request and other.index < step.index)
            if step.request.start_s < remaining[0].end_s and not any(
                are_ordered(self._history.limits, other.chain, step.chain, is_later_posted=step.response == POSTED)
                for other in earlier
            ):
                yield step


def _replay(order: list[Placement]) -> OneGroup:
    """Rebuild the model's state, which is cheaper than copying the state before every step."""
    model = OneGroup()
    for step, excuse in order:
        if excuse is not None:
            model.impose(step.item, step.response)
        elif not isinstance(step.item, Read | Transfer | Statement):
            model.apply(step.item)
    return model


def explain(history: History, allowed: Sequence[KnownDifference]) -> set[KnownDifference] | Mismatch:
    """Return a minimal set of known differences that explains a history, or the step that nothing explains."""
    if OrderSearch(history, ()).run() is not None:
        return set()
    search = OrderSearch(history, allowed)
    needed = search.run()
    if needed is None:
        assert search.mismatch is not None
        return search.mismatch
    for known in reversed(allowed):
        if known in needed and len(needed) > 1:
            needed = OrderSearch(history, [other for other in allowed if other in needed - {known}]).run() or needed
    return needed
