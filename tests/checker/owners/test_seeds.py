"""Runs existing modes on seeds with owners and limited callers, and checks that seeds alone find each planted fault."""

import re
from dataclasses import replace
from unittest import mock

import pytest

from tests.checker.__main__ import main
from tests.checker.modes import MODES, plant
from tests.checker.owners import books
from tests.checker.owners.callers import COUNTS, FIRST_OWNER_SEED, INTRUDER, SERVICE
from tests.checker.owners.planted_faults import PLANTED_FAULTS, PLANTED_FAULTS_IN_BOOKS
from tests.support.seeds import seeds

pytestmark = pytest.mark.long

EXTRA_MODES = ("shared", "routes", "pins", "generated-contention", "stray-lifecycle", "direct-contention", "controls")


@pytest.mark.parametrize(
    "mode", ["lifecycle", "contention", *(pytest.param(mode, marks=pytest.mark.extra_seed) for mode in EXTRA_MODES)]
)
def test_limited_callers_get_the_models_responses_and_an_intruder_gets_only_denials(mode):
    COUNTS.clear()
    books.COUNTS.clear()
    assert main([mode, "--seed", str(FIRST_OWNER_SEED)]) == 0
    assert COUNTS[SERVICE, "PostTransfers"] and COUNTS[INTRUDER, "PostTransfers"]
    assert mode != "lifecycle" or all(books.COUNTS[kind] for kind in ("events", "entries", "transfers"))


def test_the_owners_books_are_complete_on_servers_that_admit_one_call_at_a_time():
    mode, seed = MODES["lifecycle"], 80008
    scenario = mode.generate(seed)
    assert ("calls_max", 1) in scenario.limits and mode.check(scenario, seed).violation is None


@pytest.mark.parametrize("name", PLANTED_FAULTS)
@pytest.mark.parametrize("seed", seeds(1, 9, first=FIRST_OWNER_SEED))
def test_a_seed_finds_a_planted_fault_in_the_checks_of_owners(name, seed):
    """Jitter can make each call of the intruder exceed `INTRUSION_S_MAX` before the router has posted anything."""
    mode = MODES["contention"]
    with plant(name):
        history = mode.check(replace(mode.generate(seed), jitter_ms=0), seed)
    # If the intruder's call times out, only the money that it has moved shows the fault.
    assert re.search("forbidden request is served|fits no serial order", str(history.violation))


@pytest.mark.parametrize("name", PLANTED_FAULTS_IN_BOOKS)
def test_a_seed_finds_a_planted_fault_in_an_owners_books(name):
    mode, (target, replacement) = MODES["lifecycle"], PLANTED_FAULTS_IN_BOOKS[name]
    with mock.patch(target, replacement):
        history = mode.check(mode.generate(FIRST_OWNER_SEED), FIRST_OWNER_SEED)
    assert "of the owners" in str(history.violation)
