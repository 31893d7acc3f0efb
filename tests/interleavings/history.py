"""The record of one run: the callers' requests, their responses, and the times at which they started and ended."""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, TypeAlias

from tests.equality.acts import Batch, Chain, Expire, Opening, Read, Split, Statement, Transfer, Update
from tests.interleavings.scenario import UNIQUE_IDS, Action, Operation, Scenario, format_command

FAULT: Final = "no answer: "
"""Starts a response that is a fault instead of an outcome."""

Item: TypeAlias = Chain | Opening | Update | Expire | Read | Transfer | Statement
"""A part of a request that takes effect atomically. A single transfer is a chain of one leg."""


@dataclass(eq=False)
class Request:
    """One operation as its caller experienced it, over all attempts. Times are virtual seconds."""

    operation: Operation
    start_s: float
    end_s: float = 0.0
    calm_s: float = 0.0
    """The time at which the interruption that this request met was over, or 0 if it met none."""
    is_finished: bool = False
    is_rival: bool = False
    is_audit: bool = False
    """Whether the checker added this request after the scenario."""
    interrupted_call: str = ""
    """A description of the call at which the operation was interrupted, or empty if it made too few calls."""
    last_response: str = ""
    steps: list["Step"] = field(default_factory=list)

    @property
    def action(self) -> Action | None:
        """The action that interrupted this request, if any."""
        interruption = self.operation.interruption
        return interruption.action if interruption and self.interrupted_call else None

    def overlaps(self, other: "Request") -> bool:
        """Return whether another request ran at the same time."""
        return other is not self and self.start_s < other.end_s and other.start_s < self.end_s


@dataclass(eq=False)
class Step:
    """An item with its first final response. It took effect between the start of its request and `end_s`."""

    request: Request
    index: int
    """The position of the item in its batch."""
    item: Item
    response: str
    end_s: float

    @property
    def chain(self) -> Chain:
        """The item's transfers, which are none unless the item is a chain."""
        return self.item if isinstance(self.item, tuple) else ()

    @property
    def accounts(self) -> set[str]:
        """The names of the accounts that the item uses."""
        if isinstance(self.item, Opening | Update | Read | Statement):
            return {self.item.name}
        return {name for leg in self.chain for name in (leg.debit, leg.credit)}

    def __str__(self) -> str:
        return format_command(Batch((self.item,)) if isinstance(self.item, tuple) else self.item)


@dataclass
class History:
    """Everything that the callers of one run observed."""

    scenario: Scenario
    requests: list[Request] = field(default_factory=list)
    errors: list[tuple[str, str]] = field(default_factory=list)
    """The kind and the description of each failure that needs no model, such as an uncaught exception."""

    @property
    def steps(self) -> list[Step]:
        return [step for request in self.requests for step in request.steps]

    @cached_property
    def limits(self) -> dict[str, str]:
        """The side that each account's balance limit applies to. See `Opening.limit`."""
        return {command.name: command.limit for command in self.scenario.commands() if isinstance(command, Opening)}

    def split_accounts(self, request: Request) -> set[str]:
        """Return the accounts whose split began before `request` ended."""
        commands = (other.operation.command for other in self.requests if other.start_s < request.end_s)
        return {command.name for command in commands if isinstance(command, Split)}

    def concurrent_with(self, request: Request) -> list[Request]:
        """Return the requests that ran at the same time as `request`."""
        return [other for other in self.requests if request.overlaps(other)]

    def format(self) -> str:
        """Format the run as a script, with the responses as comments."""
        lines = [f"groups {self.scenario.groups}", *[UNIQUE_IDS] * self.scenario.unique_ids]
        for request in self.requests:
            if request.is_audit:
                continue
            notes = [" ; ".join(step.response for step in request.steps) or request.last_response]
            if isinstance(request.operation.command, Opening):
                notes = []
            if request.end_s - request.start_s > 0.5:
                notes.append(f"({request.start_s:.1f} s to {request.end_s:.1f} s)")
            if request.interrupted_call:
                notes.append(f"[{request.interrupted_call}]")
            line, note = f"{'& ' * request.is_rival}{request.operation}", " ".join(notes).strip()
            lines.append(f"{line:<56}  # {note}" if note else line)
        return "\n".join(lines)
