"""Checks the times that groups log against the true time and the machines' wall clocks."""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from chaos.generator.operations import Leg
from engine.core.formats.records import Kind, as_records
from engine.formatting import NS_PER_S
from tests.checker.disasters.cluster import DisasterCluster
from tests.checker.disasters.nodes import MachineNode
from tests.checker.violations import Violation
from tests.equality.names import name_of

JUMP_S_MIN: Final = 75.0
"""The smallest jump that counts as large. A group follows a clock or another group that is up to a minute ahead."""
RATE_MAX: Final = 1.1
"""The speed of a group's time while it catches up."""


class _LoggedTime(NamedTuple):
    log_index: int
    logged_s: float
    true_s: float


class TimeChecker:
    """Finds large jumps and early expiries that rest on one machine's wall clock."""

    def __init__(self, cluster: DisasterCluster) -> None:
        self._cluster, self._latest = cluster, dict[int, _LoggedTime]()
        self._confirmed_ahead_s = 0.0
        """The largest error that two running machines have had at the same time."""
        self._jumped_s = 0.0
        """The true time of the last large jump that was justified."""
        self._holds: dict[str, tuple[float, int]] = {}
        """The true time at which each reservation was first sent, and the shortest timeout that it may have."""

    def _read_true_s(self) -> float:
        return self._cluster.now_ns() / NS_PER_S

    def note_clocks(self) -> None:
        """Take the current errors of the wall clocks into account."""
        errors_s = sorted(node.machine.ahead_s for node in self._cluster.nodes)
        self._confirmed_ahead_s = max(self._confirmed_ahead_s, errors_s[-2:][0])

    def note_recovery(self) -> None:
        """Accept the records of a new cluster, whose log indexes repeat those of lost records."""
        self._latest = {group: latest._replace(log_index=0) for group, latest in self._latest.items()}
        self._jumped_s = self._read_true_s()  # The command logs the time of its own machine.
        self.note_clocks()

    def note_sent(self, legs: Iterable[Leg]) -> None:
        """Remember the timeouts of reservations and their adjustments."""
        for leg in legs:
            if leg.timeout:
                name = leg.of or leg.id
                sent_s, timeout_s = self._holds.get(name, (self._read_true_s(), leg.timeout))
                self._holds[name] = sent_s, min(timeout_s, leg.timeout)

    def has_jumped_since(self, hold_id: str) -> bool:
        """Return whether a justified jump may have expired a reservation."""
        return hold_id in self._holds and self._jumped_s >= self._holds[hold_id][0]

    def check_record(self, node: MachineNode, committed: Any, rows: Any) -> None:
        """Check a record that a replica has applied, unless another replica has applied it before."""
        true_s, logged_s = self._read_true_s(), node.replica.machine.ledger_state.last_timestamp_ns / NS_PER_S
        source = self._cluster.config.groups[node.group].splits
        previous = self._latest.get(node.group) or self._latest.get(source, _LoggedTime(0, true_s, true_s))
        if committed.log_index <= previous.log_index or not logged_s:
            return
        self._latest[node.group] = _LoggedTime(committed.log_index, logged_s, true_s)
        jump_s = logged_s - previous.logged_s - RATE_MAX * (true_s - previous.true_s)
        if jump_s > JUMP_S_MIN:
            others = (other for group, other in self._latest.items() if group != node.group)
            reached_s = max((other.logged_s + RATE_MAX * (true_s - other.true_s) for other in others), default=0.0)
            if logged_s > max(true_s + self._confirmed_ahead_s, reached_s) + JUMP_S_MIN:
                self._report("jump on one machine's word", f"{node.machine_name} applies a jump of {jump_s:.0f} s")
            self._jumped_s = true_s
        for row in as_records(rows):
            if row["kind"] == Kind.EXPIRE and (name := name_of(row["id"].tobytes())) in self._holds:
                sent_s, timeout_s = self._holds[name]
                if not self.has_jumped_since(name) and RATE_MAX * (true_s - sent_s) + JUMP_S_MIN < timeout_s:
                    self._report("early expiry", f"{name} expires after {true_s - sent_s:.0f} of {timeout_s} s")

    def _report(self, kind: str, detail: str) -> None:
        errors_s = {node.machine_name: node.machine.ahead_s for node in self._cluster.nodes}
        self._cluster.raised.append(Violation(kind, f"{detail}; the wall clocks have the errors {errors_s}"))
