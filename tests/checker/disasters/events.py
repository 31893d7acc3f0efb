"""The faults and operator actions of a disaster history, as data and as script lines.

    replicas 3,1,3       # the size of each group, including the groups that will be added
    tasks                # replicas also send snapshots, report refusals, search for reused ids and move cold history
    skew 1b 3600         # sets the error of wall clocks in seconds; the first lines apply before the start
    suspend 7200         # the host of all machines sleeps, so that only their wall clocks advance
    harm 1-leader pause  # applies a `Damage` until the machine is repaired
    trap 1 kill          # isolates the group's leader while it logs its next request, and then applies the damage
    powercut all 2       # the machines lose power during a save, after they have applied two more records
    replace 1b           # gives a replica an empty disk, unless its group would lose the majority of its voters
    voters 1 ac          # changes a group's voters while the next operations run
    repair 1-others      # ends all damage, and starts the processes that are down
    storm 5              # loses, resets or duplicates 5% of all messages until `repair all`
    lose 1 victim        # destroys every other replica of the group; with `none`, it destroys all of them
    archive wait         # runs `backup`; with `background`, the next operations run concurrently
    archive powercut     # the backup's machine loses power before one of its syncs, or just after the commit
    corrupt              # damages objects in cold storage, until `repair all` runs `repair-cold` or restores copies
    standby              # creates a standby from the archive, which runs if the replicas have `tasks`
    mishap kill          # the next recovery first meets a `CommandFault`, and is then repeated
    recover restore 3    # replaces the cluster by a `Recovery`, with three replicas per group
    probe                # repairs all machines, and requires that payments between all groups post
    lockday 1            # locks yesterday by the current time, and records its statements (`periods.py`)
    backdate 1           # sends late payments that are dated yesterday, within and between all groups
    recalendar UTC 60 2  # sets the calendar's zone and cutoff in minutes, with a holiday two days ago, or none for 0
    rechart 1            # tries to give the account codes the types of another chart

A *target* is `all`, a group such as `1`, or a machine such as `1b`. `1-leader` is the group's leader,
`1-victim` is its machine that was last harmed alone, and `1-others` are its machines except for that victim.
`harm router kill` ends a router, and `harm cold kill` makes cold storage unavailable until `repair all`.
"""

from dataclasses import astuple, dataclass, fields
from enum import StrEnum, auto
from typing import Final, TypeAlias


class Damage(StrEnum):
    """A temporary fault of a machine."""

    KILL = auto()
    """Ends the process. Half of the time, the machine also loses power."""
    ISOLATE = auto()
    """Cuts the machine off from the other replicas of its group, but not from routers or other groups."""
    DISCONNECT = auto()
    """Cuts the machine off from routers and other groups, but not from the replicas of its group."""
    PAUSE = auto()
    """Stops the process while its clocks keep running, as SIGSTOP does."""
    FREEZE = auto()
    """Stops the process and its monotonic clock, as the pause of a virtual machine does."""
    BLACKOUT = auto()
    """Ends the processes of the machine's entire group."""


class Recovery(StrEnum):
    """A way to create a new cluster from the archive."""

    RESTORE = auto()
    REWIND = auto()
    """Runs `restore --at` with the booking time of a random payment."""
    PROMOTE = auto()
    PLAN = auto()
    """Runs `promote --new-plan`."""


class CommandFault(StrEnum):
    """A fault during `restore` or `promote`."""

    KILL = auto()
    """Kills the command at a random change of its files."""
    DAMAGE = auto()
    """Damages a random file of the archive until the command has ended."""


@dataclass(frozen=True)
class Tasks:
    """Gives the replicas the snapshots and background tasks of a real node."""


@dataclass(frozen=True)
class Replicas:
    """Sets the number of replicas of each group."""

    counts: str


@dataclass(frozen=True)
class Skew:
    """Sets the error of the target's wall clocks."""

    target: str
    ahead_s: float


@dataclass(frozen=True)
class Suspend:
    """Advances the true time and all wall clocks, but no monotonic clock."""

    seconds: float


@dataclass(frozen=True)
class Harm:
    """Damages the target's machines."""

    target: str
    damage: Damage


@dataclass(frozen=True)
class Trap:
    """Damages a group's leader after it has logged a request that no other replica has received."""

    group: int
    damage: Damage


@dataclass(frozen=True)
class PowerCut:
    """Cuts the power of the target's machines, which tears their logs and the current saves of their stores."""

    target: str
    records: int
    """The number of records with rows that these machines apply first."""


@dataclass(frozen=True)
class Replace:
    """Replaces the disk of the target's first machine, as the command `replace` does."""

    target: str


@dataclass(frozen=True)
class Voters:
    """Changes the voters of a group."""

    group: int
    names: str
    """One letter per replica."""


@dataclass(frozen=True)
class Repair:
    """Ends the damage of the target's machines."""

    target: str


@dataclass(frozen=True)
class Storm:
    """Loses, resets and duplicates a share of all messages."""

    percent: int


@dataclass(frozen=True)
class Lose:
    """Destroys all replicas of a group except for one, which is repaired."""

    group: int
    survivor: str
    """A replica's name, "leader", "victim" or "none"."""


@dataclass(frozen=True)
class Archive:
    """Runs `backup`."""

    mode: str = "wait"


@dataclass(frozen=True)
class Corrupt:
    """Damages or deletes some objects in cold storage."""


@dataclass(frozen=True)
class Standby:
    """Creates a standby from the archive, or extends it by new groups. With `Tasks`, it also starts or restarts it."""


@dataclass(frozen=True)
class Mishap:
    """Makes an attempt of the next recovery meet a fault."""

    fault: CommandFault


@dataclass(frozen=True)
class Recover:
    """Replaces the cluster with a copy from its archive, and resends every write."""

    recovery: Recovery
    replicas: int


@dataclass(frozen=True)
class Probe:
    """Repairs all machines, and sends new payments between all groups."""


@dataclass(frozen=True)
class LockDay:
    """Locks a recent day."""

    days_ago: int


@dataclass(frozen=True)
class Backdate:
    """Sends late payments that are dated in a recent day."""

    days_ago: int


@dataclass(frozen=True)
class Recalendar:
    """Replaces the business calendar."""

    zone: str
    ends: int
    holiday_days_ago: int


@dataclass(frozen=True)
class Rechart:
    """Replaces the chart of accounts."""

    number: int


Accounting: TypeAlias = LockDay | Recalendar | Rechart
Setup: TypeAlias = Replicas | Tasks | Skew
MachineFault: TypeAlias = Suspend | Harm | Trap | PowerCut | Replace | Repair | Storm | Lose | Corrupt
Event: TypeAlias = Setup | MachineFault | Voters | Archive | Standby | Mishap | Recover | Probe | Backdate | Accounting
EVENT_WORDS: Final = {event_type.__name__.lower(): event_type for event_type in Event.__args__}


def format_event(event: Event) -> str:
    """Format an event as a script line."""
    return " ".join([type(event).__name__.lower(), *map(str, astuple(event))])


def parse_event(line: str) -> Event:
    """Parse a script line that starts with one of `EVENT_WORDS`. Raises ValueError."""
    word, *arguments = line.split()
    event_fields = fields(EVENT_WORDS[word])
    if len(arguments) != len(event_fields):
        raise ValueError(f"`{word}` takes the arguments {[field.name for field in event_fields]}; got {line}")
    return EVENT_WORDS[word](*(field.type(text) for field, text in zip(event_fields, arguments, strict=True)))
