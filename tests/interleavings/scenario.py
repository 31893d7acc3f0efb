"""Scenarios, as data and as scripts. A script extends the notation of `tests.equality.acts`.

groups 3                            # the number of groups at the start
unique-ids                          # turns on the cluster setting `unique_ids`
account pool home=1 limit=debits
post pool shop 5 id=t1 @other       # the first attempt goes to the other router; retries alternate
merge pool
grow 1                              # a new group takes half of the accounts of group 1
until 14.7                          # waits until this many seconds after the start
post pool shop 5 id=t2 ! kill 3     # an `Action` before the third call between servers; no number means each call
& transfer t2 @other                # a rival, which runs during that interruption
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, TypeAlias

from tests.equality.acts import Act, Grow, Opening, read_lines, text_of
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout

SPARE_SLOTS: Final = 5
UNIQUE_IDS: Final = "unique-ids"


@dataclass(frozen=True)
class Until:
    """Waits until a fixed virtual time, so that the next operation can meet the servers' periodic work."""

    time_s: float


Command: TypeAlias = Act | Until


class Action(StrEnum):
    """The effect of an interruption on a call between two servers. Conflicting operations run while it lasts."""

    STOP = "stop"
    """Holds this call and every later call of the sender."""
    DELAY = "delay"
    """Holds only this call."""
    KILL = "kill"
    """Kills and restarts the sender. The caller retries only after the rivals."""
    RESTART = "restart"
    """Kills and restarts the receiver."""
    LOSE_REQUEST = "lose-request"
    """Drops the call, so that the sender waits for its deadline."""
    LOSE_RESPONSE = "lose-response"
    """Delivers the call, and resets the connection after the rivals."""
    DELIVER_LATE = "deliver-late"
    """Resets the connection at once, and still delivers the call after the rivals."""
    STORM = "storm"
    """Loses, resets and duplicates random messages of all senders."""


@dataclass(frozen=True)
class Interruption:
    """An action at one of the calls that an operation causes, and the rival operations that run meanwhile."""

    action: Action
    call_number: int | None = None
    """The position of the call, counted from 1, or None if a sweep tries each position."""
    rivals: tuple["Operation", ...] = ()


@dataclass(frozen=True)
class Operation:
    """A command, the router that receives its first attempt, and an optional interruption."""

    command: Command
    router: str = ROUTER
    interruption: Interruption | None = None

    @property
    def rivals(self) -> tuple["Operation", ...]:
        return self.interruption.rivals if self.interruption else ()

    def __str__(self) -> str:
        words = [format_command(self.command)]
        if self.router != ROUTER:
            words.append(f"@{self.router}")
        if self.interruption:
            words.append(f"! {self.interruption.action} {self.interruption.call_number or ''}".rstrip())
        return " ".join(words)


@dataclass(frozen=True)
class Scenario:
    """Operations that run one after another on a new cluster."""

    groups: int
    operations: tuple[Operation, ...]
    unique_ids: bool = False

    def commands(self) -> Iterator[Command]:
        """Yield the command of every operation and rival."""
        for operation in self.operations:
            yield operation.command
            yield from (rival.command for rival in operation.rivals)

    def layout(self) -> Layout:
        """Return the placement of the accounts, and the groups that will be added."""
        homes = tuple((command.name, command.home or 0) for command in self.commands() if isinstance(command, Opening))
        sources = tuple(int(command.of) for command in self.commands() if isinstance(command, Grow))
        # A slot with a split account never moves, so a source group needs other slots that it can give away.
        spares = tuple((f"spare{source}-{index}", source) for source in set(sources) for index in range(SPARE_SLOTS))
        return Layout(self.groups, homes + spares, sources, self.unique_ids)

    def at_call(self, call_number: int) -> "Scenario":
        """Return the scenario in which each interruption without a position happens at `call_number`."""
        operations = tuple(
            replace(operation, interruption=replace(operation.interruption, call_number=call_number))
            if operation.interruption and operation.interruption.call_number is None
            else operation
            for operation in self.operations
        )
        return replace(self, operations=operations)


def format_command(command: Command) -> str:
    """Format a command as the start of a script line."""
    if isinstance(command, Until):
        return f"until {command.time_s}"
    return text_of(command)


def parse_script(text: str) -> Scenario:
    """Parse a script. Raises ValueError with the offending line."""
    groups, operations, unique_ids = 2, list[Operation](), False
    for raw_line in text.splitlines():
        line = raw_line.partition("#")[0].strip()
        if line.startswith("groups "):
            groups = int(line.removeprefix("groups "))
        elif line == UNIQUE_IDS:
            unique_ids = True
        elif line.startswith("& "):
            interruption = operations[-1].interruption if operations else None
            if interruption is None:
                raise ValueError(f"a rival must follow an operation with an interruption such as `! stop`; got {line}")
            rivals = (*interruption.rivals, _parse_operation(line.removeprefix("& ")))
            operations[-1] = replace(operations[-1], interruption=replace(interruption, rivals=rivals))
        elif line:
            operations.append(_parse_operation(line))
    return Scenario(groups, tuple(operations), unique_ids)


def _parse_operation(line: str) -> Operation:
    request, _, interruption_text = (part.strip() for part in line.partition("!"))
    router = OTHER_ROUTER if request.endswith(f"@{OTHER_ROUTER}") else ROUTER
    command = _parse_command(request.removesuffix(f"@{OTHER_ROUTER}").strip())
    if not interruption_text:
        return Operation(command, router)
    action, _, call_number = interruption_text.partition(" ")
    return Operation(command, router, Interruption(Action(action), int(call_number) if call_number else None))


def _parse_command(text: str) -> Command:
    word, _, argument = text.partition(" ")
    if word == "until":
        return Until(float(argument))
    return read_lines(text)[0].act
