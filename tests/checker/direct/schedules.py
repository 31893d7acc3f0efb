"""Turns another mode's scenario into a scenario with direct requests and placement keys."""

import random
import re
from collections.abc import Callable
from dataclasses import replace

from chaos.generator.operations import Depose, List, Opening, Read, legs_of
from tests.checker.lifecycle import histories
from tests.checker.scenario import Operation, Scenario, parse_script
from tests.equality.names import KEYED_NAME_CHARACTERS_MAX

KEY_CHANCE = 0.5
DEPOSE_CHANCE = 0.15


def generate_scenario(generate: Callable[[int], Scenario], seed: int) -> Scenario:
    """Return a seed's scenario, in which about half of the accounts of each group share a placement key."""
    scenario, rng = generate(seed), random.Random(f"keys {seed}")
    names = {
        opening.name: f"{opening.name}_k{opening.home}"
        for opening in scenario.commands()
        if isinstance(opening, Opening) and opening.home is not None
        if len(opening.name) <= KEYED_NAME_CHARACTERS_MAX and rng.random() < KEY_CHANCE
    }
    script = re.sub(r"(?<=[ ,])\w+(?=[\s,]|$)", lambda word: names.get(word[0], word[0]), str(scenario))
    return replace(parse_script(script), is_direct=True)


def generate_lifecycle(seed: int) -> Scenario:
    """Return a lifecycle scenario in which some payments follow a leader change, and their payees read at once."""
    scenario, rng = generate_scenario(histories.generate_scenario, seed), random.Random(f"leader changes {seed}")
    commands, homes = [], {}
    for command in scenario.commands():
        if isinstance(command, Opening):
            homes[command.name] = command.home or 0
        if (legs := legs_of(command)) and (payee := legs[0].credit) in homes and rng.random() < DEPOSE_CHANCE:
            commands += [Depose(homes[payee]), command, Read(payee), List(payee)]
        else:
            commands.append(command)
    return replace(scenario, operations=tuple(map(Operation, commands)))
