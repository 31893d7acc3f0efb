"""Random histories by their seeds: few each time, and many at length."""

from collections.abc import Callable, Iterable
from random import Random
from typing import Any, Final

import pytest

AT_LENGTH: Final = range(1_000)
Play = Callable[[Random], Iterable[Any]]
"""Plays one history, and tells what happened; raises AssertionError at the first difference."""


def seeds(few: int, many: int, first: int = 0) -> list[Any]:
    """Parameters of a test: `many` seeds, of which `make test` runs the first few."""
    at_length = (pytest.param(seed, marks=pytest.mark.long) for seed in range(first + few, first + many))
    return [*range(first, first + few), *at_length]


def play(numbers: Iterable[int], history: Play) -> dict[int, set[Any]]:
    """Play the histories of some seeds; tell what each came upon. A failure names its seed."""
    found = {}
    for seed in numbers:
        try:
            found[seed] = set(history(Random(seed)))
        except AssertionError as difference:
            difference.add_note(f"the seed {seed} replays it")
            raise
    return found


def require_all(wanted: Iterable[Any], found: dict[int, set[Any]]) -> None:
    """Assert that everything was come upon, by any seed."""
    missing = set(wanted).difference(*found.values())
    assert not missing, f"{sorted(map(str, missing))}: nobody came upon it. The long test beside this one names seeds"


def few_of(wanted: Iterable[Any], found: dict[int, set[Any]]) -> list[int]:
    """Choose few seeds that together come upon everything: each the one that adds most."""
    left, chosen = set(wanted), list[int]()
    while left:
        chosen.append(max(found, key=lambda seed: len(found[seed] & left)))
        assert found[chosen[-1]] & left, f"no seed comes upon {sorted(map(str, left))}"
        left -= found[chosen[-1]]
    return sorted(chosen)


def at_length(wanted: Iterable[Any], history: Play, chosen: Iterable[int]) -> None:
    """Play many histories; where the chosen ones miss something, fail with others that do not."""
    wanted, found = set(wanted), play(AT_LENGTH, history)
    few = few_of(wanted, found)
    missing = wanted.difference(*play(chosen, history).values())
    assert not missing, f"choose the seeds {few}"
