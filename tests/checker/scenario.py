"""Scenarios, as data and as scripts. A script extends the notation of `tests.equality.acts`.

groups 3                            # the number of groups at the start
unique-ids                          # turns on the cluster setting `unique_ids`
direct                              # first attempts go to a leader if the Python client would send them there
shared                              # concurrent posts and their chains travel in shared batches, with partial responses
limit calls_max 2                   # sets a field of `limits` in cluster.yml
jitter 20                           # some messages and log syncs take up to 20 ms longer
overload 10                         # leaders reject 10% of new work, as if other callers had filled their queues
account pool home=1 limit=debits
post pool shop 5 id=t1 @other       # the first attempt goes to the other router; retries alternate
merge pool
grow 1                              # a new group takes half of the accounts of group 1
clock 1 -0.5                        # sets the error of group 1's wall clock; the first lines apply before the start
until 14.7                          # waits until this many seconds after the start
post pool shop 5 id=t2 ! kill 3     # an `Action` before the third call between servers; no number means each call
& transfer t2 @other                # a rival, which runs during that interruption
| post shop pool 5 id=t3 @cancel=4  # another caller starts concurrently, and cancels its first attempt after 4 ms
> read pool,shop @timeout=2 @once   # that caller's next request has a deadline of 2 ms, and is not retried
audit                               # checks the cluster's state, as at the end of every scenario

`tests.checker.disasters.events` has the further commands of the mode `disasters`, and
`tests.checker.payments.commands` has those of whole payments.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, TypeAlias

from engine.core.settings import ChainRouting
from tests.checker.disasters.events import EVENT_WORDS, Event, format_event, parse_event
from tests.checker.limits import SHEDDING_LIMITS
from tests.checker.payments.commands import PAYMENT_WORDS, PaymentCommand, parse_payment_command
from tests.equality.acts import Act, Grow, Opening, read_lines, text_of
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout

SPARE_SLOTS: Final = 5
UNIQUE_IDS: Final = "unique-ids"
DIRECT: Final = "direct"
SHARED: Final = "shared"


@dataclass(frozen=True)
class Until:
    """Waits until a fixed virtual time, so that the next operation can meet the servers' periodic work."""

    time_s: float


@dataclass(frozen=True)
class Clock:
    """Sets the error of a group's wall clock. The groups of a scenario with this command share their time."""

    group: int
    ahead_s: float


@dataclass(frozen=True)
class Audit:
    """Reads all accounts and waits for open transactions if a write has failed, and then resolves that write."""


@dataclass(frozen=True)
class RouteChains:
    """Turns on chain routing. The cluster of a scenario with this command starts without it."""


@dataclass(frozen=True)
class Import:
    """Starts a lifecycle run from an import of the preceding accounts and transfers, whose requests become retries."""


Command: TypeAlias = Act | Until | Clock | Audit | RouteChains | Import | Event | PaymentCommand
_WORDS: Final = {"audit": Audit(), "route-chains": RouteChains(), "import": Import()}


class Start(StrEnum):
    """The time at which an operation starts. The values are the prefixes of script lines."""

    NEW_ROUND = ""
    """After all earlier operations have ended."""
    NEW_CALLER = "| "
    """At the start of the current round."""
    SAME_CALLER = "> "
    """After the operation of the previous line has ended."""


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
    rivals: tuple[Operation, ...] = ()


@dataclass(frozen=True)
class Operation:
    """A command, the router that receives its first attempt, and an optional interruption."""

    command: Command
    router: str = ROUTER
    interruption: Interruption | None = None
    start: Start = Start.NEW_ROUND
    timeout_ms: int = 0
    """The deadline of the first attempt, or 0 for the usual deadline."""
    cancel_ms: int = 0
    """The time after which the caller cancels the first attempt, or 0 for never."""
    is_sent_once: bool = False

    @property
    def rivals(self) -> tuple[Operation, ...]:
        return self.interruption.rivals if self.interruption else ()

    def __str__(self) -> str:
        words = [self.start + format_command(self.command)]
        if self.router != ROUTER:
            words.append(f"@{self.router}")
        words += [f"@timeout={self.timeout_ms}"] * bool(self.timeout_ms)
        words += [f"@cancel={self.cancel_ms}"] * bool(self.cancel_ms) + ["@once"] * self.is_sent_once
        if self.interruption:
            words.append(f"! {self.interruption.action} {self.interruption.call_number or ''}".rstrip())
        return " ".join(words)


@dataclass(frozen=True)
class Scenario:
    """The settings of a new cluster, and the operations on it."""

    groups: int
    operations: tuple[Operation, ...]
    unique_ids: bool = False
    limits: tuple[tuple[str, int], ...] = ()
    """The changed fields of `LimitsConfig`."""
    jitter_ms: int = 0
    """The longest extra delay of a message or a log sync. It widens the periods in which requests can race."""
    overload_percent: int = 0
    """The share of new work that a leader's queues reject while several callers run."""
    is_direct: bool = False
    """Whether callers bypass the routers where they can."""
    is_shared: bool = False
    """Whether the posts and chains of posts of concurrent callers share batches."""

    def __str__(self) -> str:
        lines = [f"groups {self.groups}", *[UNIQUE_IDS] * self.unique_ids, *[DIRECT] * self.is_direct]
        lines += [SHARED] * self.is_shared
        lines += [f"limit {name} {value}" for name, value in self.limits]
        lines += [f"jitter {self.jitter_ms}"] * bool(self.jitter_ms)
        lines += [f"overload {self.overload_percent}"] * bool(self.overload_percent)
        for operation in self.operations:
            lines += [str(operation), *(f"& {rival}" for rival in operation.rivals)]
        return "\n".join(lines)

    @property
    def may_shed_load(self) -> bool:
        """Whether servers may reject requests although no server or message fails."""
        return bool(self.overload_percent or SHEDDING_LIMITS & dict(self.limits).keys())

    def list_rounds(self) -> list[list[list[Operation]]]:
        """Return the operations of each caller of each round."""
        rounds: list[list[list[Operation]]] = []
        for operation in self.operations:
            if operation.start is Start.NEW_ROUND or not rounds:
                rounds.append([[]])
            elif operation.start is Start.NEW_CALLER:
                rounds[-1].append([])
            rounds[-1][-1].append(operation)
        return rounds

    def commands(self) -> Iterator[Command]:
        """Yield the command of every operation and rival."""
        for operation in self.operations:
            yield operation.command
            yield from (rival.command for rival in operation.rivals)

    @property
    def initial_routing(self) -> ChainRouting:
        return ChainRouting.OFF if RouteChains() in self.commands() else ChainRouting.ON

    def layout(self) -> Layout:
        """Return the placement of the accounts, and the groups that will be added."""
        homes = tuple((command.name, command.home or 0) for command in self.commands() if isinstance(command, Opening))
        sources = tuple(int(command.of) for command in self.commands() if isinstance(command, Grow))
        # A group may own only the slots of its named accounts, so a source group gets more that it can give away.
        initial = [source for source in set(sources) if source < self.groups]
        spares = tuple((f"spare{source}-{index}", source) for source in initial for index in range(SPARE_SLOTS))
        return Layout(self.groups, homes + spares, sources, self.unique_ids, self.limits)

    def at_call(self, call_number: int) -> Scenario:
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
    if isinstance(command, Event):
        return format_event(command)
    if isinstance(command, PaymentCommand):
        return str(command)
    if isinstance(command, Until):
        return f"until {command.time_s}"
    if isinstance(command, Clock):
        return f"clock {command.group} {command.ahead_s}"
    return next((word for word, known in _WORDS.items() if known == command), None) or text_of(command)


def parse_script(text: str) -> Scenario:
    """Parse a script. Raises ValueError with the offending line."""
    groups, operations, unique_ids, limits = 2, list[Operation](), False, list[tuple[str, int]]()
    jitter_ms = overload_percent = 0
    is_direct = is_shared = False
    for raw_line in text.splitlines():
        line = raw_line.partition("#")[0].strip()
        if line.startswith("groups "):
            groups = int(line.removeprefix("groups "))
        elif line.startswith("limit "):
            _, name, value = line.split()
            limits.append((name, int(value)))
        elif line.startswith("jitter "):
            jitter_ms = int(line.removeprefix("jitter "))
        elif line.startswith("overload "):
            overload_percent = int(line.removeprefix("overload "))
        elif line == UNIQUE_IDS:
            unique_ids = True
        elif line == DIRECT:
            is_direct = True
        elif line == SHARED:
            is_shared = True
        elif line.startswith("& "):
            interruption = operations[-1].interruption if operations else None
            if interruption is None:
                raise ValueError(f"a rival must follow an operation with an interruption such as `! stop`; got {line}")
            rivals = (*interruption.rivals, _parse_operation(line.removeprefix("& ")))
            operations[-1] = replace(operations[-1], interruption=replace(interruption, rivals=rivals))
        elif line:
            operations.append(_parse_operation(line))
    return Scenario(
        groups, tuple(operations), unique_ids, tuple(limits), jitter_ms, overload_percent, is_direct, is_shared
    )


def _parse_operation(line: str) -> Operation:
    request, _, interruption_text = (part.strip() for part in line.partition("!"))
    start = next(start for start in reversed(Start) if request.startswith(start))
    command, *words = map(str.strip, request.removeprefix(start).split(" @"))
    options = dict(word.partition("=")[::2] for word in words)
    if options.keys() - {OTHER_ROUTER, "timeout", "cancel", "once"}:
        raise ValueError(f"the options of a request are @other, @timeout=MS, @cancel=MS and @once; got {line}")
    action, _, call_number = interruption_text.partition(" ")
    return Operation(
        _parse_command(command),
        OTHER_ROUTER if OTHER_ROUTER in options else ROUTER,
        Interruption(Action(action), int(call_number) if call_number else None) if action else None,
        start,
        timeout_ms=int(options.get("timeout", 0)),
        cancel_ms=int(options.get("cancel", 0)),
        is_sent_once="once" in options,
    )


def _parse_command(text: str) -> Command:
    word, _, argument = text.partition(" ")
    if word in EVENT_WORDS:
        return parse_event(text)
    if word in PAYMENT_WORDS:
        return parse_payment_command(text)
    if word == "until":
        return Until(float(argument))
    if word == "clock":
        group, ahead_s = argument.split()
        return Clock(int(group), float(ahead_s))
    return _WORDS.get(word) or read_lines(text)[0].act
