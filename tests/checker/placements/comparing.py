"""Plays a scenario under several layouts, and finds the first response that one group would not give."""

import re
from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate, islice

from chaos.generator import operations
from chaos.generator.operations import Act, Batch, Expire, Legs, List, Read, Transfer, Write
from engine.exit_codes import EngineStopped
from tests.checker.history import History, Request, Step, StepItem, items_of
from tests.checker.known_differences import Mismatch, find_known_difference, list_astray_ids
from tests.checker.model import REFUSED, LedgerModel, read_account
from tests.checker.order import check_order
from tests.checker.placements.histories import list_layouts
from tests.checker.responses import ID_REUSED, predict_response
from tests.checker.scenario import Scenario, Start
from tests.checker.violations import Violation
from tests.equality.acts import Line, text_of
from tests.equality.play import SILENT, id_of, play


def compare_placements(scenario: Scenario, seed: int) -> Iterator[History]:
    """Yield a run per layout. Concurrent callers must match the model, and a single caller must match the first run."""
    lines = [Line(operation.command, operation.start is Start.NEW_CALLER) for operation in scenario.operations]
    reference: list[str] = []
    for layout in list_layouts(lines):
        history = History(scenario)
        try:
            responses = play(lines, layout, seed)
            if any(line.beside for line in lines):
                _record_rounds(history, responses)
                check_order(history, _predict_played_response)
            else:
                reference = reference or responses
                _compare(history, lines, responses, reference)
        except Violation as violation:
            violation.add_note(f"where {layout}")
            history.violation = violation
        except EngineStopped as error:
            history.violation = Violation("journal differs from the model", error)
        yield history


def _compare(history: History, lines: Sequence[Line], responses: Sequence[str], reference: Sequence[str]) -> None:
    """Raise `Violation` at the first difference. A known difference ends the comparison, because the states diverge."""
    commands = [line.act for line in lines]
    linked, astray = linked_ids(lines), list_astray_ids(commands)
    for count, (command, response, expected) in enumerate(zip(commands, responses, reference, strict=True), 1):
        if not is_alike(command, expected, response, linked, astray):
            pairs = zip(response.split(", "), expected.split(", "), strict=False)
            parts = next((pair for pair in pairs if pair[0] != pair[1]), (response, expected))
            if known := find_known_difference(Mismatch(command, *parts, commands[:count])):
                history.known.add(known.name)
                return
            kind = re.sub(r"\S*\d\S*", "N", " instead of ".join(parts))
            raise Violation(kind, f"`{text_of(command)}` got {response!r}, but one group responds {expected!r}")


def _record_rounds(history: History, responses: Sequence[str]) -> None:
    """Add the writes and the reads of accounts to a history, with the number of each round as its time."""
    time = 0
    for operation, response in zip(history.scenario.operations, responses, strict=True):
        time += operation.start is Start.NEW_ROUND
        if isinstance(operation.command, Write | Read | Expire):
            steps = [Step(item, time, time + 1, response) for item in items_of(operation.command)]
            parts = iter(response.split(", "))
            for step in steps:
                if step.chain:
                    step.response = ", ".join(dict.fromkeys(_hide_reason(tuple(islice(parts, len(step.chain))))))
            history.requests.append(Request(operation, time, time + 1, steps))


def _predict_played_response(model: LedgerModel, item: StepItem) -> str:
    """Return the model's response in the words of `play`, which marks replays and omits amounts."""
    if isinstance(item, Read):
        return read_account(model.ledger, id_of(item.name))
    if not isinstance(item, tuple):
        return predict_response(model, item)
    is_stored, outcome = item[0].id in model.transfers, model.apply(item).outcome
    return outcome + " replayed" * (is_stored and not outcome.startswith((REFUSED, ID_REUSED)))


def _hide_reason(told: tuple[str, ...]) -> tuple[str, ...]:
    """Drop the reason from a refused chain's responses, because a cross-group chain may report any valid reason."""
    return ("refused",) if len(told) > 1 and not any("POSTED" in one or "no answer" in one for one in told) else told


def linked_ids(lines: Sequence[Line]) -> set[str]:
    """Return the ids of all legs of multi-leg chains."""
    chains = [chain for line in lines if isinstance(line.act, Batch) for chain in line.act.chains]
    return {leg.id for chain in chains for leg in chain if len(chain) > 1}


def is_alike(act: Act, one: str, other: str, linked: set[str], astray: Collection[str] = ()) -> bool:
    """Return whether two responses match, ignoring a refused chain's reason and faults from unresponsive groups.

    `linked` holds the ids of the legs of multi-leg chains. `astray` holds the ids of refusals that may be missing from
    an account's list (see `known_differences`).
    """
    if other == f"no answer: {SILENT}":
        return True
    if isinstance(act, Transfer | Legs) and act.id in linked and "POSTED" not in one + other:
        return True
    if isinstance(act, operations.History) and act.id in linked and "POSTED" not in one + other:
        one, other = (re.sub(r"^[A-Z_]+,", "refused,", told) for told in (one, other))
    if isinstance(act, List | operations.History):
        left_out = astray if isinstance(act, List) and act.name != "-" else ()
        return without_reasons(one, linked, left_out) == without_reasons(other, linked, left_out)
    if not isinstance(act, Batch) or one.count(", ") != other.count(", "):
        return one == other
    told = list(zip(one.split(", "), other.split(", "), strict=True))
    if len(told) != sum(map(len, act.chains)):  # a single fault covers the whole batch
        return one == other
    ends = accumulate(map(len, act.chains))
    chains = [told[end - len(chain) : end] for chain, end in zip(act.chains, ends, strict=True)]
    return all(len(set(map(_hide_reason, zip(*chain, strict=True)))) == 1 for chain in chains)


def without_reasons(told: str, linked: set[str], left_out: Collection[str]) -> tuple[list[str], list[str]]:
    """Split a listing into its posted transfers, in order, and its refusals, sorted.

    Refusals are sorted because each group records them independently. Refused chain legs are reduced to their ids.
    """
    found = [(one.partition(" ")[0], one) for one in told.split("; ")]
    posted = [one for _, one in found if "POSTED" in one]
    refused = [(name, one) for name, one in found if "POSTED" not in one and name not in (*left_out, "nothing")]
    return posted, sorted(name if name in linked else one for name, one in refused)
