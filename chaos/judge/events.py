"""Checks journal positions, the `replayed` flag, and that subscribers receive every event once and in order."""

from collections.abc import Iterator
from typing import Final

from chaos.history import EVENTS, POST, LegResult, RecordedCall, RecordedEvent, RecordedLeg
from chaos.judge.facts import POSTED, HistoryFacts, is_permanent, resolve_legs
from chaos.judge.promises import CheckFindings, Promise

EXPIRE: Final = "EXPIRE"
CALLER_FIELDS: Final = ("code", "reference", "description", "metadata")
FIRST_ATTEMPTS_MIN: Final = 10
"""Minimum sample size for the check that new payments are not wrongly flagged as `replayed`.

The check skips a workload scenario if its sample has fewer first attempts than this.
"""

JournalLocation = tuple[int, int]
"""A (group, journal position) pair that identifies an event."""


def check_positions(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that no two transfers share a journal position, and that no transfer's position ever changes."""
    by_place: dict[JournalLocation, str] = {}
    by_id: dict[tuple[str, int], int] = {}
    for call, leg, result in _iter_leg_results(facts):
        if result.position is None:
            continue
        answered_ns = call.responded_ns or 0
        other_id = by_place.setdefault((result.group, result.position), leg.id)
        if other_id != leg.id:
            message = f"{other_id} and {leg.id} share position {result.position} in the journal of group {result.group}"
            findings.add(Promise.PLACE, message, answered_ns)
        first_position = by_id.setdefault((leg.id, result.group), result.position)
        if first_position != result.position and is_permanent(result):
            message = (
                f"{leg.id} was reported at both position {first_position} and {result.position} in the journal of "
                f"group {result.group}"
            )
            findings.add(Promise.PLACE, message, answered_ns)


def check_replayed_flags(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that a retry of an acknowledged payment is flagged as `replayed`, and that most first attempts are not.

    A first attempt may occasionally be flagged, because clients and routers retry internally. One failure can affect
    all calls in flight, so the sample contains no overlapping calls of a scenario.
    """
    first_response_ns: dict[tuple[RecordedLeg, ...], int] = {}
    sent_legs: set[tuple[RecordedLeg, ...]] = set()
    first_attempts: dict[str, list[tuple[RecordedCall, bool]]] = {}
    for call in sorted(facts.answered_calls(POST), key=lambda call: call.responded_ns or 0):
        if all(map(is_permanent, call.result)) and not _is_replayed(call):
            first_response_ns.setdefault(call.legs, call.responded_ns or 0)
    for call in sorted((post for post in facts.history.calls if post.operation == POST), key=lambda call: call.sent_ns):
        is_first = call.legs not in sent_legs
        sent_legs.add(call.legs)
        if call.result is None or not all(map(is_permanent, call.result)):
            continue
        if is_first:
            sample = first_attempts.setdefault(call.scenario, [])
            if not sample or (sample[-1][0].responded_ns or 0) < call.sent_ns:
                sample.append((call, _is_replayed(call)))
        elif not _is_replayed(call) and first_response_ns[call.legs] < call.sent_ns:
            message = f"{call.legs[0].id} was retried, but its outcome was reported as new instead of replayed"
            findings.add(Promise.MARK, message, call.responded_ns or 0)
    for name, marks in first_attempts.items():
        replays = [call for call, is_marked in marks if is_marked]
        if len(marks) >= FIRST_ATTEMPTS_MIN and 2 * len(replays) > len(marks):
            message = f"{len(replays)} of {len(marks)} {name} that had never been sent before were reported as replayed"
            findings.add(Promise.MARK, f"{message}, {replays[0].legs[0].id} for example", replays[0].responded_ns or 0)


def check_events(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check the event streams against each other and against the responses to posts."""
    by_position: dict[JournalLocation, RecordedEvent] = {}
    by_id: dict[str, RecordedEvent] = {}
    last_calls: dict[str, RecordedCall] = {}
    for call in facts.history.calls:
        if call.operation == EVENTS:
            last_calls[call.scenario] = call
            _check_stream_order(call, findings)
            for evt in call.pages:
                prior = by_position.setdefault((evt.group, evt.position), evt)
                if not _is_same_event(prior, evt):
                    message = f"event {evt.position} of group {evt.group} was delivered as {prior}, and later as {evt}"
                    findings.add(Promise.PLACE, message, call.responded_ns or call.sent_ns)
                if evt.kind != EXPIRE:
                    by_id.setdefault(evt.id, evt)
    for call in last_calls.values():
        if call.fault and not call.unknown:
            message = f"a subscriber could not resume from the cursor that it had received: {call.fault}"
            findings.add(Promise.TOLD, message, call.responded_ns or 0)
        elif call.result is None:
            findings.unverified.append(f"a subscriber had not received all events when the run ended ({call.scenario})")
        else:
            _check_stream_has_no_gaps(call, set(by_position), findings)
            _check_stream_has_payments(facts, call, findings)
    for call, leg, result in _iter_leg_results(facts):
        event = by_id.get(leg.id)
        if event is not None and is_permanent(result) and result.position is not None:
            _check_event_matches_response(event, leg, result, call.responded_ns or 0, findings)


def _is_same_event(first: RecordedEvent, second: RecordedEvent) -> bool:
    """Return whether two deliveries agree. A redaction between them may change only the description and metadata."""
    if first.is_redacted == second.is_redacted:
        return first == second
    return (
        first._replace(description=second.description, metadata=second.metadata, is_redacted=second.is_redacted)
        == second
    )


def _check_stream_order(call: RecordedCall, findings: CheckFindings) -> None:
    """Check that an event stream's journal positions increase within each group, and that no transfer is delivered as
    posted twice.
    """
    last_positions: dict[int, int] = {}
    posted_ids: set[str] = set()
    at_ns = call.responded_ns or call.sent_ns
    for event in call.pages:
        previous_position = last_positions.get(event.group, -1)
        if event.position <= previous_position:
            message = f"event {event.position} of group {event.group} was delivered after {previous_position}"
            findings.add(Promise.TOLD, message, at_ns)
        last_positions[event.group] = event.position
        if event.outcome == POSTED and event.kind != EXPIRE:
            if event.id in posted_ids:
                findings.add(Promise.TOLD, f"{event.id} was delivered to a subscriber twice as posted", at_ns)
            posted_ids.add(event.id)


def _check_stream_has_no_gaps(call: RecordedCall, places: set[JournalLocation], findings: CheckFindings) -> None:
    """Check that an event stream has every event that other streams received, up to its own last journal position in
    each group.

    All streams subscribe to the same accounts from the same start time.
    """
    received_locations = {(event.group, event.position) for event in call.pages}
    ends = dict(sorted(received_locations))
    for group, position in sorted(places - received_locations):
        if position < ends.get(group, -1):
            message = f"a subscriber missed event {position} of group {group}, which others received"
            findings.add(Promise.TOLD, message, call.responded_ns or 0)


def _check_stream_has_payments(facts: HistoryFacts, call: RecordedCall, findings: CheckFindings) -> None:
    """Check that an event stream contains every transfer whose outcome was returned before the stream ended."""
    ids = {event.id for event in call.pages}
    for payment in facts.payments:
        if payment.first_results is None or payment.first_response_ns > (call.responded_ns or 0):
            continue
        for leg, result in zip(payment.legs, payment.first_results, strict=True):
            if leg.id not in ids and not leg.is_condition and result.position is not None and is_permanent(result):
                message = f"{payment} was answered as {result.outcome}, but a subscriber never received {leg.id}"
                findings.add(Promise.TOLD, message, call.responded_ns or 0)


def _check_event_matches_response(
    event: RecordedEvent, leg: RecordedLeg, result: LegResult, answered_ns: int, findings: CheckFindings
) -> None:
    """Check that an event matches the response to its transfer.

    Position and timestamp are compared only within one group, because another group may also record the outcome.
    """
    amount = event.amount if leg.kind == "RELEASE" else leg.amount
    is_same = (event.outcome, event.amount) == (result.outcome, amount)
    is_same &= all(getattr(event, name) == getattr(leg, name) for name in CALLER_FIELDS)
    if is_same and event.group == result.group:
        is_same = (event.position, event.timestamp) == (result.position, result.timestamp)
    if not is_same:
        findings.add(Promise.PLACE, f"{leg} was answered with {result}, but a subscriber received {event}", answered_ns)


def _iter_leg_results(facts: HistoryFacts) -> Iterator[tuple[RecordedCall, RecordedLeg, LegResult]]:
    for call in facts.answered_calls(POST):
        for leg, result in zip(resolve_legs(call.legs, call.result), call.result, strict=True):
            yield call, leg, result


def _is_replayed(call: RecordedCall) -> bool:
    return all(result.replayed for result in call.result)
