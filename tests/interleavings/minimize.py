"""Reduces a failing run to a small scenario that fails in the same way."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from chaos.generator.operations import legs_of
from tests.equality.acts import Batch, Opening
from tests.equality.cluster import ROUTER
from tests.interleavings.checker import Verdict, check
from tests.interleavings.known_differences import KnownDifference
from tests.interleavings.scenario import Command, Operation, Scenario

VARIANTS_PER_OPERATION_MAX: Final = 20


def minimize(failure: Verdict, seed: int, allowed: Sequence[KnownDifference]) -> Verdict:
    """Simplify one operation at a time, from last to first, until no simpler scenario has the same violation."""
    assert failure.violation is not None
    kind, previous = failure.violation.kind, None
    while previous is not failure:
        previous = failure
        for index in reversed(range(len(failure.history.scenario.operations))):
            scenario = failure.history.scenario
            for replacement in islice(_simplify(scenario, scenario.operations[index]), VARIANTS_PER_OPERATION_MAX):
                operations = (*scenario.operations[:index], *replacement, *scenario.operations[index + 1 :])
                verdict = check(replace(scenario, operations=operations), seed, allowed)
                if verdict.violation is not None and verdict.violation.kind == kind:
                    failure = verdict
                    break
    return failure


def _simplify(scenario: Scenario, operation: Operation) -> Iterator[tuple[Operation, ...]]:
    """Yield simpler replacements for an operation, the simplest first."""
    command, interruption = operation.command, operation.interruption
    if isinstance(command, Opening):
        others = [other for other in scenario.commands() if other is not command]
        used = {name for other in others for leg in legs_of(other) for name in (leg.debit, leg.credit)}
        if command.name not in used | {getattr(other, "name", "") for other in others} and others:
            yield ()
        return
    yield ()
    if interruption is not None:
        rivals = interruption.rivals
        yield (replace(operation, interruption=None),)
        if rivals:
            yield rivals
            yield (replace(operation, interruption=None), *rivals)
        for index, rival in enumerate(rivals):
            for simpler in ((), *((replace(rival, command=smaller),) for smaller in _smaller_batches(rival.command))):
                remaining = (*rivals[:index], *simpler, *rivals[index + 1 :])
                yield (replace(operation, interruption=replace(interruption, rivals=remaining)),)
    for smaller in _smaller_batches(command):
        yield (replace(operation, command=smaller),)
    if operation.router != ROUTER and interruption is None:
        yield (replace(operation, router=ROUTER),)


def _smaller_batches(command: Command) -> Iterator[Batch]:
    """Yield the batch without each of its transfers in turn."""
    if isinstance(command, Batch) and len(legs_of(command)) > 1:
        for removed in legs_of(command):
            chains = (tuple(leg for leg in chain if leg is not removed) for chain in command.chains)
            yield Batch(tuple(filter(None, chains)))
