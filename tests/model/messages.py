"""The runs and settlements that are in flight in the model (see `runs.py`)."""

from typing import NamedTuple

from engine.core.cross_group.states import Step


class RunTransfer(NamedTuple):
    """One plain post of a run, with the position and time of its RESERVE row as far as the router knows them."""

    request: int
    layout: int
    position: int = 0
    time: int = 0


class Message(NamedTuple):
    """A RESERVE run, a DECIDE run or a settlement (COMMIT). A settlement's transfers have only positions and times."""

    step: Step
    group: int
    transfers: tuple[RunTransfer, ...]
