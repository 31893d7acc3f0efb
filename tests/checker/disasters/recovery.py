"""Backs a cluster up with the real copier, replaces it through the real commands, and states what it may lose."""

import csv
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock
from uuid import UUID

import click
from click.testing import CliRunner

from cli.backups.restore import restore
from cli.backups.standby import promote, standby
from engine.config import load_config
from engine.exit_codes import EngineStopped
from engine.formatting import NS_PER_US, format_timestamp
from engine.replication.wal.segmented_log import SegmentedLog
from engine.rpc.groups import group_client
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.tail import read_tails
from engine.storage.archive.writer import open_archive
from operations.backups.backup import RETRIED_EXIT_CODES, explain_shortfall
from operations.backups.journal_copy import JournalCopier
from operations.backups.selection import LEFT_OUT_FILE
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, ReplicaRole
from tests.checker.disasters.cluster import SEGMENT_BYTES, DisasterCluster, MachineNode
from tests.checker.disasters.events import Recovery
from tests.checker.lifecycle.cold_history import drop_history_of_standby
from tests.checker.violations import Violation
from tests.simulation.groups.virtual_time import VirtualClock

BACKUP_DEADLINE_S: Final = 1.5
OPERATOR_MACHINE: Final = "0a"
"""The machine on which the commands run, and whose wall clock they read."""
RESTORE_ADVICE: Final = "run `posting-engine restore"
"""Part of the error with which `promote` refers the operator to `restore`."""


class _Record(NamedTuple):
    term: int
    applied_s: float
    """The time at which the first replica applied the record."""
    ids: list[bytes]


class Backup(NamedTuple):
    """The start time and the coverage of one finished backup."""

    began_s: float
    is_complete: bool
    rescued_indexes: dict[int, int]
    """For each group without a leader, the last committed log index that a survivor or the archive still had."""


class Loss(NamedTuple):
    """The acknowledged writes that a recovery may have lost."""

    safe_until_s: float
    """The time of the first lost record, or of a complete backup's start. No earlier write may be lost."""
    copied_until_s: float
    """The start of the last backup. Any write that was acknowledged later may be lost."""
    ids: frozenset[bytes]
    """The ids in the records that only lost replicas had, and the ids that the command has reported as left out."""

    def may_include(self, ids: Iterable[bytes], acknowledged_s: float) -> bool:
        """Return whether the recovery may have lost a write."""
        is_explained = acknowledged_s >= self.copied_until_s or not self.ids.isdisjoint(ids)
        return is_explained and acknowledged_s >= self.safe_until_s


class Operator:
    """Keeps the archive and the standby of one cluster, until a recovery replaces that cluster."""

    def __init__(self, cluster: DisasterCluster) -> None:
        self._cluster, self._folder = cluster, cluster.folder / cluster.config.cluster_id
        self._archive, self._standby = self._folder / "archive", self._folder / "standby"
        self._records = defaultdict[int, dict[int, _Record]](dict)
        """The committed records, by group and log index."""
        self.backups: list[Backup] = []

    def note_record(self, node: MachineNode, committed: Any, rows: Any) -> None:
        """Remember a record that a replica has applied."""
        record = _Record(committed.term, self._cluster.loop.time(), [row[:2].tobytes() for row in rows])
        self._records[node.group].setdefault(committed.log_index, record)

    async def back_up(self) -> bool:
        """Run `backup`, and return whether it has extended the archive. Raises `Violation`."""
        cluster, began_s = self._cluster, self._cluster.loop.time()
        survivors = [node for group in sorted(cluster.lost_groups) for node in cluster.list_replicas(group)]
        with (
            mock.patch("operations.backups.journal_copy.time", VirtualClock(cluster.loop)),
            mock.patch("operations.backups.journal_copy.GroupClient", group_client.GroupClient),
            open_archive(self._archive, cluster.config.cluster_id) as archive,
        ):
            copier = JournalCopier(self._describe(), self._describe, BACKUP_DEADLINE_S)
            try:
                result = await copier.copy(archive)
            except EngineStopped as error:
                if error.code not in RETRIED_EXIT_CODES:
                    raise Violation("backup fails", error) from error
                return False
            finally:
                await copier.close()
        tails, rescued_indexes = read_tails(self._archive, result.manifest), dict[int, int]()
        archived_indexes = {group.group: group.log_index for group in result.manifest.groups}
        for group in result.without_leader:
            index, logged = archived_indexes.get(group, 0), list(tails.get(group, ()))
            for node in survivors:
                if node.group == group and node.replica and not cluster.damages[node] and not cluster.wire.weather.lost:
                    logged += node.replica.log.records_after(index, 1 << 30)
            terms = {log_index: record.term for log_index, record in self._records[group].items()}
            shared = [record.log_index for record in logged if terms.get(record.log_index) == record.term]
            rescued_indexes[group] = max([index, *shared])
        self.backups.append(Backup(began_s, not explain_shortfall(result), rescued_indexes))
        return True

    def _describe(self) -> DescribeClusterResponse:
        """Return the parts of `describe` that a backup uses."""
        cluster = self._cluster
        description = DescribeClusterResponse(cluster_id=cluster.config.cluster_id)
        groups = {number: description.groups.add(group=number) for number in range(len(cluster.logs))}
        for number in cluster.list_serving_groups():
            groups[number].slots.add()
        for node in cluster.nodes:
            role = ReplicaRole.REPLICA_ROLE_LEADER if node.leads else ReplicaRole.REPLICA_ROLE_FOLLOWER
            applied_index = node.replica.machine.applied_index if node.replica else 0
            groups[node.group].replicas.add(address=node.address, role=role, applied_index=applied_index)
        return description

    def update_standby(self, replicas: int) -> None:
        """Create a standby if there is none, and add the archive's groups that it is missing. Raises `Violation`."""
        arguments = self._archive, "--to", self._standby, "--replicas", replicas
        if not self._standby.exists():
            self._run(standby, *arguments)
        # Even a new standby omits a group that was added after the time that all groups have reached.
        known_groups = {group.group for group in load_config(self._standby / "cluster.yml").groups}
        if read_manifest(self._archive).first_unknown_group(known_groups) is not None:
            self._run(standby, *arguments)

    def recover(self, recovery: Recovery, replicas: int, booked_ns: int) -> Loss:
        """Give the stopped cluster new servers from its archive. `booked_ns` is the time for a rewind, or 0."""
        folder, is_rewind = self._standby, recovery is Recovery.REWIND and self._has_time(booked_ns)
        if recovery in (Recovery.RESTORE, Recovery.REWIND) or not self._promote(recovery, replicas):
            folder, options = self._folder / "restored", ["--at", format_timestamp(booked_ns)] if is_rewind else []
            self._run(restore, self._archive, "--to", folder, "--replicas", replicas, *options)
        self._cluster.adopt(load_config(folder / "cluster.yml"))
        return Loss(0.0, 0.0, frozenset()) if is_rewind else self._compute_loss(folder / LEFT_OUT_FILE)

    def _promote(self, recovery: Recovery, replicas: int) -> bool:
        """Promote the standby, and return False if the command refers the operator to `restore`."""
        self.update_standby(replicas)
        if self._cluster.shape.has_cold_history:
            drop_history_of_standby(self._cluster, self._standby)
        options = ["--new-plan", self._folder / "plan"] * (recovery is Recovery.PLAN)
        try:
            self._run(promote, "--folder", self._standby, "--yes", *options)
        except Violation as violation:
            if RESTORE_ADVICE not in str(violation):
                raise
            return False
        return True

    def _compute_loss(self, left_out_path: Path) -> Loss:
        last_backup, rows = self.backups[-1], left_out_path.read_text().splitlines() if left_out_path.exists() else []
        lost_records = [
            record
            for group, rescued_index in last_backup.rescued_indexes.items()
            for log_index, record in self._records[group].items()
            if log_index > rescued_index
        ]
        ids = {row_id for record in lost_records for row_id in record.ids}
        ids |= {UUID(row["id"]).bytes for row in csv.DictReader(rows)}
        first_loss_s = min([last_backup.began_s, *(record.applied_s for record in lost_records)])
        safe_until_s = max([first_loss_s, *(backup.began_s for backup in self.backups if backup.is_complete)])
        return Loss(safe_until_s, last_backup.began_s, frozenset(ids))

    def _has_time(self, time_ns: int) -> bool:
        """Return whether the archive covers a time in all groups."""
        manifest = read_manifest(self._archive)
        return manifest.first_ns + NS_PER_US <= time_ns <= manifest.last_ns  # `--at` takes microseconds.

    def _run(self, command: click.Command, *arguments: object) -> None:
        """Run a command. Raises `Violation` if it fails."""
        clock = mock.Mock(time_ns=self._cluster.machines[OPERATOR_MACHINE].read_wall_ns)
        replacements = {
            "engine.service.backups.restore.time": clock,
            "operations.backups.planned_promotion.time": clock,
            "engine.replication.inspection.SegmentedLog": mock.Mock(
                open=partial(SegmentedLog.open, segment_bytes=SEGMENT_BYTES)
            ),
            f"{command.callback.__module__}.compile_with_progress": mock.Mock(),
        }
        with ExitStack() as patches:
            for target, replacement in replacements.items():
                patches.enter_context(mock.patch(target, replacement))
            result = CliRunner().invoke(command, list(map(str, arguments)))
        if result.exit_code:
            raise Violation(f"{command.name} fails", f"{result.exception!r} {result.output}") from result.exception
