"""Checks one run, and sweeps a scenario by interrupting its operations at each of their calls in turn."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from chaos.generator.operations import Expire, Merge
from tests.equality.acts import Batch, Wait
from tests.interleavings.history import History, Request
from tests.interleavings.known_differences import KNOWN_DIFFERENCES, KnownDifference, Mismatch
from tests.interleavings.linearizability import explain
from tests.interleavings.runner import run_scenario
from tests.interleavings.scenario import Scenario, Until, format_command

FINISH_S_MAX: Final = 8.0
"""The time within which a request must finish after the faults stop: one lost attempt, and five more seconds."""
CALLS_MAX: Final = 16
"""The last position of a sweep. Later calls are nearly always retries and polls."""


class Violation(NamedTuple):
    """A failure that no known difference explains."""

    kind: str
    """A summary without names and amounts, which stays the same while a scenario is minimized."""
    description: str


class Verdict(NamedTuple):
    """The result of one run."""

    history: History
    known: set[KnownDifference]
    violation: Violation | None


def check(scenario: Scenario, seed: int, allowed: Sequence[KnownDifference] = KNOWN_DIFFERENCES) -> Verdict:
    """Run a scenario whose interruptions all have a position, and check its history."""
    history = run_scenario(scenario, seed)
    if history.errors:
        return Verdict(history, set(), Violation(*history.errors[0]))
    known = set[KnownDifference]()
    for request in filter(_is_late, history.requests):
        excuse = next((entry for entry in allowed if entry.delay and entry.delay(history, request)), None)
        if excuse is None:
            return Verdict(history, known, _describe_delay(request))
        known.add(excuse)
    if not all(request.is_finished for request in history.requests):
        return Verdict(history, known, None)
    explanation = explain(history, allowed)
    if isinstance(explanation, Mismatch):
        return Verdict(history, known, _describe_mismatch(explanation))
    return Verdict(history, known | explanation, None)


def sweep(scenario: Scenario, seed: int, allowed: Sequence[KnownDifference] = KNOWN_DIFFERENCES) -> Iterator[Verdict]:
    """Check a scenario with its interruptions at call 1, 2 and so on, until no operation makes that many calls."""
    for call_number in range(1, CALLS_MAX + 1):
        positioned = scenario.at_call(call_number)
        verdict = check(positioned, seed, allowed)
        yield verdict
        played = [request for request in verdict.history.requests if not request.is_rival and not request.is_audit]
        interrupted = [index for index, request in enumerate(played) if request.interrupted_call]
        if positioned == scenario or not interrupted:
            return
        # Later operations have been interrupted at all of their calls, so the next runs keep only one of them.
        scenario = replace(scenario, operations=scenario.operations[: interrupted[-1] + 2])


def _is_late(request: Request) -> bool:
    if isinstance(request.operation.command, Until | Wait | Merge | Expire):
        return False
    return not request.is_finished or request.end_s > max(request.start_s, request.calm_s) + FINISH_S_MAX


def _describe_delay(request: Request) -> Violation:
    command = format_command(request.operation.command)
    word = "batch" if isinstance(request.operation.command, Batch) else command.split()[0]
    waited_s = request.end_s - max(request.start_s, request.calm_s)
    kind = f"{word} is late" if request.is_finished else f"{word} never finishes"
    return Violation(kind, f"`{command}` got {request.last_response!r} {waited_s:.1f} s after the faults had stopped")


def _describe_mismatch(mismatch: Mismatch) -> Violation:
    step = mismatch.step
    word = "chain" if len(step.chain) > 1 else str(step).split()[0]
    got, expected = (re.sub(r"\S*\d\S*( \S*\d\S*)*", "N", text) for text in (step.response, mismatch.expected))
    when = "at the end, " * step.request.is_audit
    return Violation(
        f"{word} gets {got} instead of {expected}",
        f"{when}`{step}` got {step.response!r}; in the longest valid order, one group responds {mismatch.expected!r}",
    )
