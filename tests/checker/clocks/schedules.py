"""Adds wrong and jumping wall clocks to the scenarios of the other modes."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from chaos.generator.operations import Wait
from engine.service.clocks.shared_time import NOTICE_NS
from tests.checker.scenario import Clock, Operation, Scenario, Start, parse_script

ERRORS_S: Final = (0.005, 0.05, 0.5, 4.0, 25.0)
"""The sizes of the errors at the start. The groups can still share their time if two clocks err in opposite ways."""
DAY_S: Final = 86_400
LEADS_S: Final = (-365 * DAY_S, -DAY_S, 0, DAY_S, 365 * DAY_S)
"""How far the time of a group that is apart can be ahead of the routers' clocks."""
JUMPS_MAX: Final = 4
STEPS_S: Final = (0.5, 4.0)
STEP_TURNS: Final = 6
NOTICE_S: Final = NOTICE_NS / 1e9


def generate_scenario(generate: Callable[[int], Scenario], seed: int) -> Scenario:
    """Return another mode's scenario with clocks. Some rounds run at about the time at which the groups turn."""
    scenario, rng = generate(seed), random.Random(f"clocks {seed}")

    def draw_clock(group: int) -> Operation:
        return Operation(Clock(group, rng.choice((1, -1)) * rng.choice(ERRORS_S)))

    starts = [index for index, operation in enumerate(scenario.operations) if operation.start is Start.NEW_ROUND]
    jump_indexes = rng.sample(starts, min(len(starts), rng.randint(1, JUMPS_MAX)))
    operations = list(map(draw_clock, range(len(scenario.layout().grows) + scenario.groups)))
    for index, operation in enumerate(scenario.operations):
        if index in jump_indexes:
            wait_s = rng.choice((0.1, NOTICE_S + rng.randrange(8) / 20, NOTICE_S + 1))
            operations += draw_clock(rng.randrange(scenario.groups)), Operation(Wait(wait_s))
        operations.append(operation)
    return replace(scenario, operations=tuple(operations))


def generate_scenario_with_step(generate: Callable[[int], Scenario], seed: int) -> Scenario:
    """Return a scenario with clocks. In odd seeds, two groups first post in turn while a clock steps ahead and back.

    Only the clock that is furthest ahead changes the shared time, and the other groups learn of a step within
    milliseconds. Random scenarios rarely post in two groups at that time.
    """
    scenario, rng = generate_scenario(generate, seed), random.Random(f"step {seed}")
    if scenario.groups == 1 or seed % 2 == 0:
        return scenario
    clock_count = len(scenario.layout().grows) + scenario.groups
    clocks, others = scenario.operations[:clock_count], scenario.operations[clock_count:]
    errors_s, groups = [clock.command.ahead_s for clock in clocks], rng.sample(range(scenario.groups), 2)
    lines = [f"account {name}{group} home={group}" for group in groups for name in ("tick", "tock")]
    for step, ahead_s in enumerate((max(errors_s) + rng.choice(STEPS_S), errors_s[groups[0]])):
        lines.append(f"clock {groups[0]} {ahead_s:.3f}")
        for turn, group in enumerate(groups * STEP_TURNS):
            lines.append(f"post tick{group} tock{group} 1 id=step{step}-{turn}")
    return replace(scenario, operations=(*clocks, *parse_script("\n".join(lines)).operations, *others))


def generate_apart_scenario(generate: Callable[[int], Scenario], seed: int) -> Scenario:
    """Return another mode's scenario in groups whose times are a day or a year apart, and stay so."""
    scenario, rng = generate(seed), random.Random(f"apart {seed}")
    leads_s = [*rng.sample(LEADS_S, 2), *rng.choices(LEADS_S, k=scenario.groups)][: scenario.groups]
    for source in scenario.layout().grows:  # A new group continues the journal of its source, and so has its time.
        leads_s.append(leads_s[source])
    jump: tuple[Operation, ...] = ()
    if scenario.groups > 1 and rng.random() < 0.5:
        participant, coordinator = rng.sample(range(scenario.groups), 2)
        jump = _draw_participant_jump(rng, participant, coordinator, leads_s[participant])
        leads_s[participant] -= DAY_S
    clocks = (Operation(Clock(group, float(lead_s))) for group, lead_s in enumerate(leads_s))
    return replace(scenario, operations=(*clocks, *jump, *scenario.operations))


def _draw_participant_jump(
    rng: random.Random, participant: int, coordinator: int, lead_s: int
) -> tuple[Operation, ...]:
    """Return operations in which a participant's time jumps by a day, past the deadline of an open reservation."""
    lines = [
        f"account jumper home={participant} limit=debits",
        f"account landlord home={coordinator}",
        "post landlord jumper 100 id=jump-funds",
        "reserve jumper landlord 60 id=jump-hold timeout=1000",
        *["adjust jumper landlord 70 id=jump-more of=jump-hold timeout=2000"] * rng.randrange(2),
        f"clock {participant} {lead_s}",
        *rng.sample(["read jumper", "post jumper landlord 50 id=jump-excess"], 2),
        "commit jumper landlord 60 id=jump-capture of=jump-hold",
    ]
    return parse_script("\n".join(lines)).operations
