"""Checks journal positions, the `replayed` flag, and that subscribers receive every event once and in order."""

from collections.abc import Iterator
from typing import Final

from chaos.history import EVENTS, POST, Call, Event, Leg, Told
from chaos.judge.facts import POSTED, REUSED, Facts
from chaos.judge.outcomes import ABORTED
from chaos.judge.promises import Findings, Promise

EXPIRE: Final = "EXPIRE"
MARKED_MIN: Final = 10
"""Minimum number of first-attempt responses in a scenario before their `replayed` flags are evaluated."""

Place = tuple[int, int]
"""A (group, journal position) pair that identifies an event."""


def judge_places(facts: Facts, findings: Findings) -> None:
    """Check that no two transfers share a journal position, and that no transfer's position ever changes."""
    by_place: dict[Place, str] = {}
    by_id: dict[tuple[str, int], int] = {}
    for call, leg, result in _answers(facts):
        if result.position is None:
            continue
        answered_ns = call.answered_ns or 0
        other = by_place.setdefault((result.group, result.position), leg.id)
        if other != leg.id:
            message = f"{other} and {leg.id} share position {result.position} in the journal of group {result.group}"
            findings.add(Promise.PLACE, message, answered_ns)
        first = by_id.setdefault((leg.id, result.group), result.position)
        if first != result.position and _is_kept(result):
            message = (
                f"{leg.id} was reported at both position {first} and {result.position} in the journal of "
                f"group {result.group}"
            )
            findings.add(Promise.PLACE, message, answered_ns)


def judge_marks(facts: Facts, findings: Findings) -> None:
    """Check that a retry of an acknowledged payment is flagged as `replayed`, and that most first attempts are not.

    A first attempt may occasionally be flagged, because clients and routers retry internally.
    """
    first_response_ns: dict[tuple[Leg, ...], int] = {}
    sent_legs: set[tuple[Leg, ...]] = set()
    first_attempts: dict[str, list[tuple[Call, bool]]] = {}
    for call in sorted(facts.reads(POST), key=lambda call: call.answered_ns or 0):
        if all(map(_is_kept, call.told)) and not _is_marked(call):
            first_response_ns.setdefault(call.legs, call.answered_ns or 0)
    for call in sorted((post for post in facts.history.calls if post.do == POST), key=lambda call: call.asked_ns):
        is_first = call.legs not in sent_legs
        sent_legs.add(call.legs)
        if call.told is None or not all(map(_is_kept, call.told)):
            continue
        if is_first:
            first_attempts.setdefault(call.by, []).append((call, _is_marked(call)))
        elif not _is_marked(call) and first_response_ns[call.legs] < call.asked_ns:
            message = f"{call.legs[0].id} was retried, but its outcome was reported as new instead of replayed"
            findings.add(Promise.MARK, message, call.answered_ns or 0)
    for by, marks in first_attempts.items():
        marked = [call for call, is_marked in marks if is_marked]
        if len(marks) >= MARKED_MIN and 2 * len(marked) > len(marks):
            message = f"{len(marked)} of {len(marks)} {by} that had never been sent before were reported as replayed"
            findings.add(Promise.MARK, f"{message}, {marked[0].legs[0].id} for example", marked[0].answered_ns or 0)


def judge_events(facts: Facts, findings: Findings) -> None:
    """Check the event streams against each other and against the responses to posts."""
    by_position: dict[Place, Event] = {}
    by_id: dict[str, Event] = {}
    last: dict[str, Call] = {}
    for call in facts.history.calls:
        if call.do == EVENTS:
            last[call.by] = call
            _in_order(call, findings)
            for one in call.pages:
                first = by_position.setdefault((one.group, one.position), one)
                if first != one:
                    message = f"event {one.position} of group {one.group} was delivered as {first}, and later as {one}"
                    findings.add(Promise.PLACE, message, call.answered_ns or call.asked_ns)
                if one.kind != EXPIRE:
                    by_id.setdefault(one.id, one)
    for call in last.values():
        if call.fault and not call.unknown:
            message = f"a subscriber could not resume from the cursor that it had received: {call.fault}"
            findings.add(Promise.TOLD, message, call.answered_ns or 0)
        elif call.told is None:
            findings.unseen.append(f"a subscriber had not received all events when the run ended ({call.by})")
        else:
            _is_whole(call, set(by_position), findings)
            _has_answers(facts, call, findings)
    for call, leg, result in _answers(facts):
        event = by_id.get(leg.id)
        if event is not None and _is_kept(result) and result.position is not None:
            _is_as_answered(event, leg, result, call.answered_ns or 0, findings)


def _in_order(call: Call, findings: Findings) -> None:
    """Check that positions increase within each group, and that no transfer is delivered as posted twice."""
    last_positions: dict[int, int] = {}
    posted: set[str] = set()
    at_ns = call.answered_ns or call.asked_ns
    for event in call.pages:
        previous = last_positions.get(event.group, -1)
        if event.position <= previous:
            message = f"event {event.position} of group {event.group} was delivered after {previous}"
            findings.add(Promise.TOLD, message, at_ns)
        last_positions[event.group] = event.position
        if event.outcome == POSTED and event.kind != EXPIRE:
            if event.id in posted:
                findings.add(Promise.TOLD, f"{event.id} was delivered to a subscriber twice as posted", at_ns)
            posted.add(event.id)


def _is_whole(call: Call, places: set[Place], findings: Findings) -> None:
    """Check that a stream has every event that other streams received, up to its own last position.

    All streams subscribe to the same accounts from the same start time.
    """
    received = {(event.group, event.position) for event in call.pages}
    ends = dict(sorted(received))
    for group, position in sorted(places - received):
        if position < ends.get(group, -1):
            message = f"a subscriber missed event {position} of group {group}, which others received"
            findings.add(Promise.TOLD, message, call.answered_ns or 0)


def _has_answers(facts: Facts, call: Call, findings: Findings) -> None:
    """Check that a stream contains every transfer that was answered before the stream ended."""
    ids = {event.id for event in call.pages}
    for payment in facts.payments:
        if payment.told is None or payment.known_ns > (call.answered_ns or 0):
            continue
        for leg, result in zip(payment.legs, payment.told, strict=True):
            if leg.id not in ids and result.position is not None and _is_kept(result):
                message = f"{payment} was answered as {result.outcome}, but a subscriber never received {leg.id}"
                findings.add(Promise.TOLD, message, call.answered_ns or 0)


def _is_as_answered(event: Event, leg: Leg, told: Told, answered_ns: int, findings: Findings) -> None:
    """Check that an event matches the response to its transfer.

    Position and timestamp are compared only within one group, because another group may also record the outcome.
    """
    amount = event.amount if leg.kind == "RELEASE" else leg.amount
    is_same = (event.outcome, event.amount) == (told.outcome, amount)
    if is_same and event.group == told.group:
        is_same = (event.position, event.timestamp) == (told.position, told.timestamp)
    if not is_same:
        findings.add(Promise.PLACE, f"{leg} was answered with {told}, but a subscriber received {event}", answered_ns)


def _answers(facts: Facts) -> Iterator[tuple[Call, Leg, Told]]:
    for call in facts.reads(POST):
        for leg, result in zip(call.legs, call.told, strict=True):
            yield call, leg, result


def _is_marked(call: Call) -> bool:
    return all(result.replayed for result in call.told)


def _is_kept(told: Told) -> bool:
    """Return whether the outcome is stored permanently under the transfer's id."""
    return told.outcome != ABORTED and not told.outcome.startswith(REUSED)
