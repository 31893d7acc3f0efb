"""Tests how two groups' records resolve to one outcome, and that this outcome never contradicts the driver."""

from itertools import product
from typing import Any

import pytest

from engine.core.cross_group.driver import leg_outcomes, reportable_decision
from engine.core.cross_group.resolve_outcome import GroupRecord, OutcomeCertainty, ResolvedOutcome, resolve_outcome
from engine.core.cross_group.states import REFUSED_STATES, State, TransactionState
from engine.core.outcomes import Outcome
from tests.support.core.protocol_rows import laid_out, row

OTHER, DECIDER = 0, 1
WORDS = {
    "posted": Outcome.POSTED,
    "refused": Outcome.INSUFFICIENT_FUNDS,
    "vague": Outcome.CHAIN_FAILED,
    "secured": Outcome.SECURED,
    "open": Outcome.UNSPECIFIED,
}
TABLE = """
decider  other    told     by       waits
posted   posted   posted   decider  -
posted   secured  posted   decider  -
posted   open     posted   decider  -
posted   none     posted   decider  -
posted   silent   posted   decider  -
refused  refused  refused  decider  -
refused  vague    refused  decider  -
refused  secured  refused  decider  -
refused  open     refused  decider  -
refused  none     refused  decider  -
refused  silent   refused  decider  -
vague    refused  vague    decider  -
vague    vague    vague    decider  -
vague    none     vague    decider  -
vague    silent   vague    decider  -
none     posted   posted   other    -
none     refused  REFUSED  other    -
none     vague    REFUSED  other    -
none     secured  OPEN     other    -
none     open     OPEN     other    -
silent   posted   posted   other    -
silent   refused  REFUSED  other    decider
silent   vague    REFUSED  other    decider
silent   secured  OPEN     other    decider
silent   open     OPEN     other    decider
"""
"""Capitals: no outcome is told, only that much is known. `waits`: for whom, unless a part will do."""
HOLDS = """
decider    other    told       waits
held       held     held       -
held       silent   held       -
committed  held     committed  -
released   held     released   -
expired    expired  expired    -
expired    held     expired    -
expired    silent   expired    -
silent     held     held       decider
silent     expired  expired    -
none       held     held       -
"""
"""The states of a reservation that took effect."""


def rows(table: str) -> list[Any]:
    head, *lines = [line.split() for line in table.strip().splitlines()]
    return [pytest.param(*line, id=" ".join(line[:2])) for line in lines if len(line) == len(head)]


def silent_in(**said: str) -> set[int]:
    return {{"decider": DECIDER, "other": OTHER}[who] for who, word in said.items() if word == "silent"}


@pytest.mark.parametrize(("decider", "other", "ending", "by", "waits"), rows(TABLE))
def test_records_of_two_groups_resolve_to_one_outcome(
    decider: str, other: str, ending: str, by: str, waits: str
) -> None:
    said = {DECIDER: decider, OTHER: other}
    words = [GroupRecord(group, DECIDER, WORDS[one]) for group, one in said.items() if one in WORDS]
    found = resolve_outcome(words, silent_in(decider=decider, other=other))
    word = words[found.best]
    name = next(name for name, outcome in WORDS.items() if outcome == word.outcome)
    assert (name if found.certainty is OutcomeCertainty.AS_SAID else found.certainty.name) == ending
    assert word.group == {"decider": DECIDER, "other": OTHER}[by]
    assert found.waits_for == (None if waits == "-" else DECIDER)


@pytest.mark.parametrize(("decider", "other", "state", "waits"), rows(HOLDS))
def test_reservation_state_is_resolved_from_the_records_of_both_groups(
    decider: str, other: str, state: str, waits: str
) -> None:
    groups = {"decider": DECIDER, "other": OTHER}
    said = {DECIDER: decider, OTHER: other}
    words = [
        GroupRecord(group, DECIDER, Outcome.POSTED, State[one.upper()], homes=(OTHER, DECIDER))
        for group, one in said.items()
        if one not in ("none", "silent")
    ]
    found = resolve_outcome(words, silent_in(decider=decider, other=other))
    assert words[found.best].reservation_state is State[state.upper()]
    assert found.waits_for == groups.get(waits)


def test_second_posted_transfer_with_the_same_id_is_reported() -> None:
    """Two bodies of one id that share no group can both post: whoever asks sees both."""
    two = [
        GroupRecord(0, 0, Outcome.POSTED, transfer_fields=b"5"),
        GroupRecord(1, 1, Outcome.POSTED, transfer_fields=b"7"),
    ]
    assert resolve_outcome(two) == ResolvedOutcome(0, OutcomeCertainty.AS_SAID, (1,), None)
    assert not resolve_outcome([two[0], GroupRecord(1, 0, Outcome.POSTED, transfer_fields=b"5")]).other_posted


def test_legacy_record_without_a_coordinator_is_final_unless_only_prepared() -> None:
    assert resolve_outcome([GroupRecord(0, None, Outcome.SECURED), GroupRecord(1, None, Outcome.POSTED)]).best == 1
    assert resolve_outcome([GroupRecord(0, None, Outcome.SECURED)]).certainty is OutcomeCertainty.OPEN


def test_lookup_outcome_always_matches_the_outcome_the_driver_reported() -> None:
    """By all that two groups may have on record of one chain."""
    chain, compared = laid_out(row(), row("t.1"), sides=((OTHER, DECIDER),) * 2), 0
    stored = {State.RESERVED: Outcome.SECURED, State.RELEASED: Outcome.UNSPECIFIED}

    def word(group: int, logged: TransactionState, leg: int) -> GroupRecord:
        return GroupRecord(group, DECIDER, stored.get(logged.state, leg_outcomes(chain, logged)[leg]))

    reasons = (Outcome.INSUFFICIENT_FUNDS, Outcome.CHAIN_ABORTED)
    logged = [TransactionState(chain, state, (30, 30)) for state in (State.RESERVED, State.POSTED, State.COMMITTED)]
    logged += [
        TransactionState(chain, state, reason=why, leg=at)
        for state in REFUSED_STATES
        for why in reasons
        for at in (0, 1)
    ]
    logged.append(TransactionState(chain, State.RELEASED, (30, 30)))
    for other, decided in product(logged, logged):
        if decided.state not in (State.POSTED, *REFUSED_STATES) or other.state is State.POSTED:
            continue  # a coordinator has nothing else, and nobody else has that
        if decided.state is State.POSTED and other.state in (State.RELEASED, *REFUSED_STATES):
            continue  # it decides only what the other one has reserved,
        if decided.state in REFUSED_STATES and other.state is State.COMMITTED:
            continue  # which commits only what it decided
        known = reportable_decision(chain, {OTHER: other, DECIDER: decided})
        if known is not None:
            for leg in range(chain.leg_count):
                words = [word(OTHER, other, leg), word(DECIDER, decided, leg)]
                found = resolve_outcome(words)
                assert found.certainty is OutcomeCertainty.AS_SAID
                assert words[found.best].outcome == leg_outcomes(chain, known)[leg]
                compared += 1
    assert compared
