"""The record of one run: the callers' requests, their responses, and the times at which they started and ended."""

from dataclasses import dataclass, field, replace
from typing import TypeAlias

from chaos.generator import operations
from chaos.generator.operations import (
    Accounts,
    Batch,
    Chain,
    Expire,
    Legs,
    List,
    Lock,
    Opening,
    Read,
    Statement,
    Totals,
    Transfer,
    Update,
)
from engine.rpc.faults import Fault
from tests.checker.model import Item
from tests.checker.scenario import Command, Operation, Scenario, format_command
from tests.checker.violations import Violation

CheckedRead: TypeAlias = Read | Transfer | Legs | operations.History | Statement | List | Accounts | Totals
"""The reads that must fit into the serial order."""
StepItem: TypeAlias = Item | Expire | Lock | CheckedRead
"""A part of a request that takes effect atomically. A single transfer is a chain of one leg."""


def items_of(command: Command) -> list[StepItem]:
    """Return the parts of a command that the model can check."""
    if isinstance(command, Batch):
        return list(command.chains)
    return [command] if isinstance(command, Opening | Update | Expire | CheckedRead) else []


def to_command(item: StepItem) -> Command:
    """Return the command that sends only this item."""
    return Batch((item,)) if isinstance(item, tuple) else item


@dataclass(eq=False)
class Step:
    """An item with its first final response. It took effect between `start_s` and `end_s`."""

    item: StepItem
    start_s: float | None = None
    """The start of the first attempt that may have been logged, or None if all were reported as not logged."""
    end_s: float = 0.0
    response: str | None = None
    booked_s: float | None = None
    """The booking time of a write. The search for an order tries these times first, but does not rely on them."""
    after: tuple[Step, ...] = ()
    """The steps of earlier requests in the history that must take effect first, although they are concurrent."""
    accounts: frozenset[str] = frozenset()
    """The accounts outside the chain on which the response depends."""

    @property
    def chain(self) -> Chain:
        """The item's transfers, which are none unless the item is a chain."""
        return self.item if isinstance(self.item, tuple) else ()

    def overlaps(self, other: Step) -> bool:
        """Return whether two steps with responses ran at the same time."""
        return self.start_s < other.end_s and other.start_s < self.end_s

    def __str__(self) -> str:
        return format_command(to_command(self.item))


@dataclass(eq=False)
class Request:
    """One operation as its caller experienced it, over all attempts. Times are virtual seconds."""

    operation: Operation
    start_s: float
    end_s: float = 0.0
    steps: list[Step] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    """The fault of each attempt that was not final."""
    interrupted_call: str = ""
    """A description of the call at which the operation was interrupted, or empty if it made too few calls."""

    def describe(self) -> str:
        """Return the times, faults and responses."""
        notes = [
            f"{self.start_s:.4f}-{self.end_s:.4f} s",
            *[f"[{self.interrupted_call}]"] * bool(self.interrupted_call),
        ]
        notes += dict.fromkeys(f"({fault.reason}, logged: {fault.logged})" for fault in self.faults)
        return " ".join([*notes, " ; ".join(step.response or "-" for step in self.steps)]).strip()


@dataclass
class History:
    """Everything that the callers of one run observed."""

    scenario: Scenario
    requests: list[Request] = field(default_factory=list)
    violation: Violation | None = None
    """The first violation."""
    known: set[str] = field(default_factory=set)
    """The names of the known differences that occurred."""

    @property
    def steps(self) -> list[Step]:
        return [step for request in self.requests for step in request.steps]

    def format(self) -> str:
        """Format the run as a script, with the responses as comments."""
        notes = {id(request.operation): request.describe() for request in self.requests}
        lines = [str(replace(self.scenario, operations=()))]
        for operation in self.scenario.operations:
            for line, played in ((str(operation), operation), *((f"& {rival}", rival) for rival in operation.rivals)):
                lines.append(f"{line:<56}  # {notes[id(played)]}" if id(played) in notes else line)
        return "\n".join(lines)
