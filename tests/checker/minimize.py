"""Reduces a failing run to a small scenario that fails in the same way."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, replace
from itertools import islice
from typing import Any, Final

from chaos.generator.operations import Batch, Opening, legs_of
from tests.checker.history import History
from tests.checker.scenario import Command, Operation, Scenario, Start

VARIANTS_PER_OPERATION_MAX: Final = 20
OPTIONAL_FIELDS: Final = frozenset(
    {"router", "timeout_ms", "cancel_ms", "is_sent_once"}
    | {"flags", "code", "ref", "ref_text", "day", "timeout", "meta", "description", "label"}
    | {"limit", "overdraft", "frozen", "most", "most_in", "debit_block", "credit_block", "balance_max"}
)


def minimize(failure: History, check: Callable[[Scenario], History]) -> History:
    """Remove ever shorter ranges of operations, and simplify the others, while the kind of violation stays the same."""

    def adopt_first(scenarios: Iterable[Scenario]) -> bool:
        nonlocal failure
        for history in map(check, filter(failure.scenario.__ne__, scenarios)):
            if history.violation is not None and history.violation.kind == failure.violation.kind:
                failure = history
                return True
        return False

    size = len(failure.scenario.operations)
    while size := size // 2:
        for end in range(len(failure.scenario.operations), 0, -size):
            adopt_first([_remove_range(failure.scenario, range(end - size, end))])
    for limit in failure.scenario.limits:
        adopt_first([replace(failure.scenario, limits=tuple(filter(limit.__ne__, failure.scenario.limits)))])
    for index in reversed(range(len(failure.scenario.operations))):
        while adopt_first(islice(_simplify_at(failure.scenario, index), VARIANTS_PER_OPERATION_MAX)):
            pass
    return failure


def _remove_range(scenario: Scenario, indexes: range) -> Scenario:
    """Remove some operations, except for the first operation and the openings of accounts that are in use."""
    others = [command for command in scenario.commands() if not isinstance(command, Opening)]
    used = {name for command in others for leg in legs_of(command) for name in (leg.debit, leg.credit)}
    used.update(name for command in others for name in getattr(command, "name", "").split(","))
    kept, start = [], Start.SAME_CALLER
    for index, operation in enumerate(scenario.operations):
        start = min(start, operation.start, key=list(Start).index)  # The next operation takes over a round or a caller.
        is_needed = index == 0 or (isinstance(operation.command, Opening) and operation.command.name in used)
        if is_needed or index not in indexes:
            kept.append(replace(operation, start=start))
            start = Start.SAME_CALLER
    return replace(scenario, operations=tuple(kept))


def _simplify_at(scenario: Scenario, index: int) -> Iterator[Scenario]:
    for replacement in _simplify(scenario.operations[index]):
        yield replace(
            scenario, operations=(*scenario.operations[:index], *replacement, *scenario.operations[index + 1 :])
        )


def _simplify(operation: Operation) -> Iterator[tuple[Operation, ...]]:
    """Yield simpler replacements for an operation, the simplest first."""
    if operation.interruption is not None:
        rivals = operation.rivals
        yield (replace(operation, interruption=None),)
        if rivals:
            yield rivals
            yield (replace(operation, interruption=None), *rivals)
        for index, rival in enumerate(rivals):
            for simpler in ((), *_simplify(rival)):
                remaining = (*rivals[:index], *simpler, *rivals[index + 1 :])
                yield (replace(operation, interruption=replace(operation.interruption, rivals=remaining)),)
    yield from ((replace(operation, command=command),) for command in _simplify_command(operation.command))
    yield from zip(_reset_fields(operation))


def _simplify_command(command: Command) -> Iterator[Command]:
    """Yield the command without each of its transfers and optional fields in turn."""
    if isinstance(command, Opening):
        yield from _reset_fields(command)
    legs = legs_of(command)
    for changed in legs:
        for substitute in (*[None] * (len(legs) > 1), *_reset_fields(changed)):
            chains = ([substitute if leg is changed else leg for leg in chain] for chain in command.chains)
            yield Batch(tuple(tuple(filter(None, chain)) for chain in chains if any(chain)), command.strict)


def _reset_fields(value: Any) -> Iterator[Any]:
    for field in fields(value):
        if field.name in OPTIONAL_FIELDS and getattr(value, field.name) != field.default:
            yield replace(value, **{field.name: field.default})
