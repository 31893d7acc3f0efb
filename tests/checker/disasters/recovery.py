"""Backs a cluster up with the real copier, replaces it through the real commands, and states what it may lose."""

import asyncio
import csv
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock
from uuid import UUID

import click
from click.testing import CliRunner

from cli.backups.restore import restore
from cli.backups.standby import promote, standby
from engine.config import ClusterConfig, GroupConfig, load_config
from engine.exit_codes import EngineStopped
from engine.formatting import NS_PER_US, format_timestamp
from engine.rpc.groups import group_client
from engine.service.backups.standby import ArchiveLog
from engine.storage.archive.keys import copy_keys
from engine.storage.archive.manifest import ArchiveManifest, is_archive, read_manifest
from engine.storage.archive.reader import scrub_archive
from engine.storage.archive.tail import TAIL_FILE, read_tails
from engine.storage.archive.writer import open_archive
from engine.storage.cold.cold_storage import open_cold_storage
from engine.storage.cold.repair import repair_objects
from operations.backups.backup import RETRIED_EXIT_CODES, explain_shortfall
from operations.backups.journal_copy import JournalCopier
from operations.backups.selection import LEFT_OUT_FILE
from operations.common.cluster_file import FILE_NAME
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, ReplicaRole
from tests.checker.disasters.archive_disk import ArchiveDisk, track_syncs
from tests.checker.disasters.cluster import DisasterCluster
from tests.checker.disasters.commands import damage_file, kill_at_random
from tests.checker.disasters.events import CommandFault, Recovery
from tests.checker.disasters.nodes import MachineNode, StandbyNode
from tests.checker.lifecycle.cold_history import drop_history_of_standby, share_cold_storage
from tests.checker.violations import Violation
from tests.simulation.groups.virtual_time import VirtualClock

BACKUP_DEADLINE_S: Final = 1.5
OPERATOR_MACHINE: Final = "0a"
"""The machine on which the commands run, and whose wall clock they read."""
ADDED_GROUP_NOTICE: Final = "was added to the cluster after this standby was created"
RESTORE_ADVICE: Final = "run `posting-engine restore"
"""Part of the error with which `promote` refers the operator to `restore`."""


class _PowerLost(Exception):
    """Ends a backup whose machine has lost power."""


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
        self._cluster, self._archive = cluster, cluster.folder / cluster.config.cluster_id / "archive"
        self._site = self._archive.with_name("site")
        """The folder that holds everything which `standby`, `restore` and `promote` write."""
        self._site.mkdir(parents=True)
        self._standby, self._has_lost_tail = self._site / "standby", False
        self.mishaps: list[CommandFault] = []
        self._records = defaultdict[int, dict[int, _Record]](dict)
        """The committed records, by group and log index."""
        self.backups: list[Backup] = []

    def note_record(self, node: MachineNode, committed: Any, rows: Any) -> None:
        """Remember a record that a replica has applied."""
        record = _Record(committed.term, self._cluster.loop.time(), [row[:2].tobytes() for row in rows])
        self._records[node.group].setdefault(committed.log_index, record)

    async def back_up(self, *, loses_power: bool = False) -> bool:
        """Run `backup`, and return whether it has finished. Raises `Violation`."""
        cluster, began_s = self._cluster, self._cluster.loop.time()
        survivors = [node for group in sorted(cluster.lost_groups) for node in cluster.list_replicas(group)]
        with (
            mock.patch("operations.backups.journal_copy.time", VirtualClock(cluster.loop)),
            mock.patch("operations.backups.journal_copy.GroupClient", group_client.GroupClient),
            track_syncs(self._archive, cluster.rng) if loses_power else nullcontext() as disk,
            open_archive(self._archive, cluster.config.cluster_id) as archive,
        ):
            if disk is not None:
                archive.commit = partial(self._commit_and_lose_power, archive.commit, disk)
            copies_cold = cluster.shape.has_cold_damage
            copier = JournalCopier(self._describe(), self._describe, BACKUP_DEADLINE_S, copies_cold=copies_cold)
            try:
                result = await copier.copy(archive)
            except _PowerLost:
                return False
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

    def _commit_and_lose_power(self, commit: Callable[..., ArchiveManifest], disk: ArchiveDisk, tails: Any) -> Any:
        """Commit, and then roll the archive back to a power failure. Raises `_PowerLost` if that preceded the end."""
        manifest, is_after_commit = commit(tails), self._cluster.rng.random() < 0.25
        committed = manifest, read_tails(self._archive, manifest)
        disk.cut_power(is_after_commit=is_after_commit)
        try:
            if is_after_commit or self.backups or is_archive(self._archive):
                sum(scrub_archive(self._archive, stored := read_manifest(self._archive)))
            if is_after_commit and (stored, read_tails(self._archive, stored)) != committed:
                raise Violation("power failure undoes a finished backup", f"{stored} instead of {manifest}")
        except EngineStopped as error:
            raise Violation("power failure damages the archive", error) from error
        if not is_after_commit:
            raise _PowerLost
        return manifest

    def repair_cold_objects(self) -> None:
        """Run `repair-cold` on damaged cold storage. Raises `Violation` unless a second run finds no damage."""
        if self._cluster.shape.has_cold_damage and self.backups and (self._cluster.folder / "cold").exists():
            storage = open_cold_storage(self._cluster.config)
            list(repair_objects(self._archive, storage))
            if damaged_names := [name for name, was_damaged in repair_objects(self._archive, storage) if was_damaged]:
                raise Violation("repair-cold leaves damage", str(damaged_names))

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
        known_groups = {group.group for group in load_config(self._standby / FILE_NAME).groups}
        if read_manifest(self._archive).first_unknown_group(known_groups) is not None:
            self._run(standby, *arguments)

    async def start_standby(self) -> None:
        """Update the standby. If replicas run all their tasks, also restart its replicas. Raises `Violation`."""
        cluster = self._cluster
        self.stop_standby()
        self.update_standby(1)
        if cluster.shape.runs_all_tasks:
            if cluster.shape.has_cold_history:
                share_cold_storage(cluster, self._standby)
            config = load_config(self._standby / FILE_NAME)
            cluster.standby_nodes = [self._build_standby_node(config, group) for group in config.groups]
            await asyncio.gather(*(node.start() for node in cluster.standby_nodes))

    def stop_standby(self) -> None:
        """Kill the standby's replicas. Raises `Violation` if one has stalled, unless it waits for an added group."""
        for node in self._cluster.standby_nodes:
            stall_reason = node.replica.log.stall_reason
            node.crash()
            if stall_reason and ADDED_GROUP_NOTICE not in stall_reason:
                raise Violation("standby stalls", stall_reason)
        self._cluster.standby_nodes = []

    def _build_standby_node(self, config: ClusterConfig, group: GroupConfig) -> StandbyNode:
        cluster, replica = self._cluster, group.replicas[0]
        node = StandbyNode(
            config, group.group, replica.id, Path(replica.folder), cluster.wire, lambda node: ArchiveLog(node.name)
        )
        node.machine, node.failed = cluster.machines[OPERATOR_MACHINE], lambda _, error: cluster.note_error(error)
        return node

    def recover(self, recovery: Recovery, replicas: int, booked_ns: int) -> Loss:
        """Give the stopped cluster new servers from its archive. `booked_ns` is the time for a rewind, or 0."""
        folder, is_rewind = self._standby, recovery is Recovery.REWIND and self._has_time(booked_ns)
        if recovery in (Recovery.RESTORE, Recovery.REWIND) or not self._promote(recovery, replicas):
            folder = self._site / "restored"
            options = ["--at", format_timestamp(booked_ns), "--times-apart"] if is_rewind else []
            arguments = self._archive, "--to", folder, "--replicas", replicas, *options
            self._run_with_mishaps(folder, lambda: self._run(restore, *arguments))
        self._cluster.adopt(load_config(folder / FILE_NAME))
        if is_rewind or self._has_lost_tail:
            return Loss(0.0, 0.0, frozenset())
        return self._compute_loss(folder / LEFT_OUT_FILE)

    def _promote(self, recovery: Recovery, replicas: int) -> bool:
        """Promote the standby, and return False if the command refers the operator to `restore`."""
        self.update_standby(replicas)
        if self._cluster.shape.has_cold_history:
            drop_history_of_standby(self._cluster, self._standby)

        def run() -> None:
            plan = self._site / "plan"
            options = ["--plan" if plan.exists() else "--new-plan", plan] * (recovery is Recovery.PLAN)
            self._run(promote, "--folder", self._standby, "--yes", *options)

        try:
            self._run_with_mishaps(self._standby, run)
        except Violation as violation:
            if RESTORE_ADVICE not in str(violation):
                raise
            return False
        return True

    def _run_with_mishaps(self, folder: Path, run: Callable[[], None]) -> None:
        """Run a command under each mishap in turn, and then without one, until `folder` has a primary's cluster.yml."""
        for mishap in (*self.mishaps, None):
            if mishap is CommandFault.KILL:
                with kill_at_random(self._site, self._cluster.rng):
                    run()
            elif mishap is CommandFault.DAMAGE:
                self._run_on_damaged_archive(run)
            else:
                run()
            if (folder / FILE_NAME).exists() and load_config(folder / FILE_NAME).standby is None:
                # A recovery only warns of damaged keys, and the operator then supplies them from an intact archive.
                for store in folder.rglob("store") if mishap is CommandFault.DAMAGE else ():
                    copy_keys(self._archive, store)
                return

    def _run_on_damaged_archive(self, run: Callable[[], None]) -> None:
        """Run a command, which may fail only with an error that it explains."""
        with damage_file(self._archive, self._cluster.rng) as (path, damage):
            try:
                run()
                # The manual lets an operator delete a tail to continue without its records.
                self._has_lost_tail = path.name == TAIL_FILE and not path.exists()
            except Violation as violation:
                if not isinstance(violation.__cause__, EngineStopped):
                    violation.add_note(f"after {path.relative_to(self._archive)} was {damage}")
                    raise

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
            f"{command.callback.__module__}.compile_with_progress": mock.Mock(),
        }
        with ExitStack() as patches:
            for target, replacement in replacements.items():
                patches.enter_context(mock.patch(target, replacement))
            result = CliRunner().invoke(command, list(map(str, arguments)))
        if result.exit_code:
            raise Violation(f"{command.name} fails", f"{result.exception!r} {result.output}") from result.exception
