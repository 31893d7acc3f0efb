"""The switches by which tests cover the short path and the general path, on idle and on loaded leaders.

The short path serves a single transfer on an otherwise idle group (docs/internals/short-path.md). Each of its steps
calls `is_taken` after it has checked its own conditions, and leaves the work to the general path if that returns False.
In production it always returns True.

`POSTING_ENGINE_SHORT_PATH=off` disables the short path in a server process. `POSTING_ENGINE_SHORT_PATH=random:SEED`
makes every step choose at random, however slow the disk is. It also makes the server behave as loaded at random.
"""

import os
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import repeat
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode

SHORT_PATH_VARIABLE: Final = "POSTING_ENGINE_SHORT_PATH"
_PROBABILITIES: Final = (0.0, 0.5, 0.5, 1.0, 1.0)
_CHOICES_PER_PROBABILITY: Final = 32

Switch = Callable[[], bool]

ALWAYS: Final[Switch] = repeat(True).__next__
NEVER: Final[Switch] = repeat(False).__next__

is_taken: Switch = ALWAYS
"""Returns whether the calling step may take the short path. Any thread may call it."""
forces_load: Switch = NEVER
"""Returns whether a leader counts as loaded (`engine.pacing.turns`), however little work it has."""

ignores_disk_speed = False
"""Whether the short path also runs while syncs are slow, so that tests cover it on a busy machine."""


class RandomSwitch:
    """Chooses between the paths at random, in stretches of only one path and stretches that mix both."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._probability = 0.5

    def __call__(self) -> bool:
        """Return whether to take the short path this time."""
        if not self._rng.randrange(_CHOICES_PER_PROBABILITY):
            self._probability = self._rng.choice(_PROBABILITIES)
        return self._rng.random() < self._probability


def configure(environment: Mapping[str, str] = os.environ) -> None:
    """Set this process's switch from `POSTING_ENGINE_SHORT_PATH`. Raises `EngineStopped` for a malformed value."""
    global is_taken, forces_load, ignores_disk_speed  # noqa: PLW0603 - one switch per process
    setting = environment.get(SHORT_PATH_VARIABLE, "")
    mode, _, seed = setting.partition(":")
    if setting == "off":
        is_taken = NEVER
    elif mode == "random" and seed.isdecimal():
        is_taken, forces_load, ignores_disk_speed = RandomSwitch(int(seed)), RandomSwitch(int(seed) + 1), True
    elif setting:
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{SHORT_PATH_VARIABLE}={setting} must be off or random:SEED")


@contextmanager
def using(switch: Switch) -> Iterator[None]:
    """Replace this process's switch for the duration of the block."""
    global is_taken  # noqa: PLW0603 - one switch per process
    previous_switch, is_taken = is_taken, switch
    try:
        yield
    finally:
        is_taken = previous_switch
