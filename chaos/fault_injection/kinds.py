"""The built-in kinds of fault, with their names in reports and on the command line."""

from enum import IntEnum
from typing import Final, NamedTuple

from chaos.history import CLOCK_FAULT


class Requirement(IntEnum):
    """The control over a cluster that a kind of fault needs. Each value includes the lower ones."""

    LOCAL_CLUSTER = 1
    SANDBOX = 2
    COMPILER = 3


class FaultKind(NamedTuple):
    """One built-in kind of fault."""

    option: str
    """The name by which `--faults` selects this kind."""
    family: str
    """The name by which `--faults` selects this kind together with similar ones."""
    requirement: Requirement


GRACEFUL_RESTART: Final = "restart all"
OVERLOAD: Final = "overload"
FAULT_KINDS: Final = {
    "kill": FaultKind("kill", "process", Requirement.LOCAL_CLUSTER),
    "freeze": FaultKind("freeze", "process", Requirement.LOCAL_CLUSTER),
    GRACEFUL_RESTART: FaultKind("restart", "process", Requirement.LOCAL_CLUSTER),
    "empty the folder of": FaultKind("lost-data", "data", Requirement.LOCAL_CLUSTER),
    "flip a bit of": FaultKind("bit-flip", "data", Requirement.LOCAL_CLUSTER),
    "delay the traffic of": FaultKind("delay", "network", Requirement.SANDBOX),
    "cut off": FaultKind("partition", "network", Requirement.SANDBOX),
    "mute": FaultKind("one-way", "network", Requirement.SANDBOX),
    "deafen": FaultKind("one-way", "network", Requirement.SANDBOX),
    "slow the disk of": FaultKind("slow-disk", "disk", Requirement.SANDBOX),
    "hang the disk of": FaultKind("hung-disk", "disk", Requirement.SANDBOX),
    "fill the disk of": FaultKind("full-disk", "disk", Requirement.COMPILER),
    "fail the disk of": FaultKind("failed-disk", "disk", Requirement.COMPILER),
    CLOCK_FAULT: FaultKind("clock", "clock", Requirement.COMPILER),
    "kill all of": FaultKind("kill-group", "outage", Requirement.LOCAL_CLUSTER),
    "freeze all of": FaultKind("freeze-group", "outage", Requirement.LOCAL_CLUSTER),
    OVERLOAD: FaultKind("overload", "outage", Requirement.LOCAL_CLUSTER),
}
"""Each built-in kind, keyed by the name under which the history records it."""
DEFAULT_KINDS: Final = tuple(key for key, kind in FAULT_KINDS.items() if kind.family != "outage")
"""The kinds of a run without `--faults`, which are those that replication should hide from callers."""
FAULT_OPTIONS: Final = tuple(dict.fromkeys(kind.option for kind in FAULT_KINDS.values()))
FAULT_FAMILIES: Final = tuple(
    dict.fromkeys(kind.family for kind in FAULT_KINDS.values() if kind.family not in FAULT_OPTIONS)
)


def parse_fault_kinds(text: str) -> list[str]:
    """Return the keys of `FAULT_KINDS` that comma-separated names select. Raises ValueError for an unknown name."""
    names = {name.strip() for name in text.split(",")}
    if unknown_names := names.difference(FAULT_OPTIONS, FAULT_FAMILIES):
        choices = ", ".join((*FAULT_OPTIONS, *FAULT_FAMILIES))
        raise ValueError(f"{min(unknown_names)!r} is not a fault; choose from {choices}")
    return [key for key, kind in FAULT_KINDS.items() if names & {kind.option, kind.family}]
