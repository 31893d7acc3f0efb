"""Pins the router's table of next stages, because each entry decides whether a row can be refused or sent twice."""

from pathlib import Path

from router.posting.transitions import TRANSITIONS, WAITING_STATES


def test_router_transitions_match_their_golden_file() -> None:
    lines = [
        f"{state.name} + {event.name} -> {stage.name}"
        + (f", waits as {WAITING_STATES[stage].name}" if stage in WAITING_STATES else "")
        for (state, event), stage in TRANSITIONS.items()
    ]
    assert lines == Path(__file__).with_name("router_transitions.txt").read_text().splitlines()
