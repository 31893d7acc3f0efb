"""Checks that the checker's scenarios reach every entry of the router's table of next stages."""

import pytest

from router.posting import batch
from router.posting.transitions import TRANSITIONS
from tests.checker.modes import MODES
from tests.checker.scenario import parse_script

SEEDS = (("array-routes", 3), ("array-routes", 4), ("array-retries", 3), ("array-contention", 3), ("shared", 2))
ACCOUNTS = """
groups 2
account bank home=0
account ann home=0 limit=debits
account cy home=0
account shop home=1 limit=debits
account fees home=1
"""
FUNDED_PAYMENT = "post bank shop 5 id=in ; post shop fees 5 id=out"
"""A batch whose order matters, and which is therefore sent tentatively."""
SCRIPTS = (
    f"post ann cy 1 id=t1\n{FUNDED_PAYMENT} ; post fees shop 1 id=t1",
    f"commit cy fees 1 id=c1 of=missing ; {FUNDED_PAYMENT}",
    f"reserve cy fees 1 id=r1 flags=BALANCING_DEBIT ; {FUNDED_PAYMENT}",
    f"grow 0\npost cy bank 1 id=t1 ; {FUNDED_PAYMENT}",
    "post bank fees 5 id=t1 description=rent\npost bank fees 5 id=t1 description=loan",
)
"""Requests for the entries that few random scenarios reach."""


class RecordingTable(dict):
    """The table of next stages, which remembers the entries that were read."""

    def __init__(self):
        super().__init__(TRANSITIONS)
        self.reached = set()

    def __getitem__(self, key):
        self.reached.add(key)
        return super().__getitem__(key)


@pytest.mark.long
def test_checker_reaches_every_transition_of_the_router_without_a_violation(monkeypatch):
    monkeypatch.setattr(batch, "TRANSITIONS", table := RecordingTable())
    runs = [(name, MODES[name].generate(seed), seed) for name, seed in SEEDS]
    runs += [("array-interleavings", parse_script(ACCOUNTS + script), 1) for script in SCRIPTS]
    for name, scenario, seed in runs:
        assert MODES[name].check(scenario, seed).violation is None, f"{name}, seed {seed}:\n{scenario}"
    assert not TRANSITIONS.keys() - table.reached
