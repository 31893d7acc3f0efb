"""Promotes a standby whose data folders are on several machines, without copying any folder.

All replicas of a group must end with the same journal, and the ends of all groups must fit each other. A *plan*
fixes every input of the promotion, so that each machine computes the same result from its own folders.

1. One machine writes the plan: the new cluster id, the archive's contents, and the record at which each group ends.
2. Each machine applies the archive to its own folders. The first replica of each group adds its state hash, its sums
   and its settings to the plan. Every later replica must reach that hash.
3. After the plan has all groups, each machine checks that their books balance. It gives its folders the groups' newest
   settings, the new cluster id and empty logs, and then rewrites its cluster.yml.

A folder has an interim owner from step 2 until the end of step 3, so that no node can open it. After a crash, the same
command continues. A folder that has the new cluster id is never changed again, because its replica may have voted.

For example, machine A has group 0 and machine B has group 1. A writes the plan and adds group 0. B adds group 1 and
finishes. A then finishes with B's copy of the plan. If A has a replica of every group, each machine runs only once.
"""

import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from engine.config import ClusterConfig, SecurityConfig
from engine.core.formats.log_record import Caller
from engine.core.settings import Settings
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.service.backups import restore
from engine.storage.archive.books import GroupBooks, read_books, require_balanced_books
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, newest_archive, read_manifest
from engine.storage.archive.paths import ArchivePath, parse_archive_path
from engine.storage.archive.rebuild import (
    StoreProgress,
    advance_store,
    append_settings_changes,
    plan_settings_changes,
    read_store_progress,
)
from engine.storage.archive.tail import TailRecord, read_tails
from engine.storage.archive.writer import translate_archive_errors
from engine.storage.cold.cold_storage import ColdStorage, open_cold_storage
from engine.storage.files import write_durably
from engine.storage.folder import STANDBY_FILE, FolderIdentity, open_existing, read_identity, reassign_folder
from engine.storage.recovery import StoreLimits
from operations.backups.new_cluster import RecoveredCluster, was_secure
from operations.backups.promotion import build_promoted_config, load_standby_archive, select_standby_records
from operations.backups.selection import Selection
from operations.common.cluster_file import FILE_NAME, load_folder_config

INTERIM_OWNER: Final = "{cluster_id} (being promoted: finish `promote --plan`)"
_DIGEST_BYTES: Final = 32


class GroupEnd(msgspec.Struct, frozen=True):
    """The state of a group after it has applied the planned part of the archive."""

    log_index: int
    state_hash: bytes
    settings: Settings
    books: bytes
    """The `GroupBooks` as JSON, because msgpack has no integers of 128 bits."""


class PromotionPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything on which the machines of a standby must agree in a promotion."""

    cluster_id: str
    created_ns: int
    archive_root: str
    """The archive's path, for a machine whose cluster.yml no longer has the `standby` key."""
    manifest: ArchiveManifest
    tails: dict[int, tuple[TailRecord, ...]]
    selection: Selection
    replicas: dict[int, list[str]]
    plain: bool
    ends: dict[int, GroupEnd] = {}


class LocalReplica(NamedTuple):
    """A replica whose data folder is on this machine."""

    group: int
    name: str
    path: Path
    owner: str
    """The cluster id in the folder's identity file before this command changed it."""


def create_plan(path: Path, folder: Path, config: ClusterConfig, *, plain: bool) -> None:
    """Write the plan for promoting a standby with everything that its archive has now. Raises `EngineStopped`."""
    archive, manifest = load_standby_archive(folder, config)
    tails = read_tails(archive, manifest)
    stores = {replica.group: replica.path for replica in _find_local_replicas(config, (manifest.cluster_id,))}
    selection = select_standby_records(folder, config, archive, manifest, tails, stores)
    plan = PromotionPlan(
        cluster_id=secrets.token_hex(16),
        created_ns=time.time_ns(),
        archive_root=config.standby or "",
        manifest=manifest,
        tails=dict(tails),
        selection=selection,
        replicas=_list_replicas(config),
        plain=plain,
    )
    _write_plan(path, plan)


def _write_plan(path: Path, plan: PromotionPlan) -> None:
    data = msgspec.msgpack.encode(plan)
    with translate_archive_errors(path):
        write_durably(path, blake3(data).digest() + data)


def read_plan(path: Path, config: ClusterConfig) -> PromotionPlan:
    """Read a plan. Raises `EngineStopped` unless it is intact and fits this machine's cluster.yml and archive."""
    try:
        data = path.read_bytes()
        if blake3(data[_DIGEST_BYTES:]).digest() != data[:_DIGEST_BYTES]:
            raise ValueError("the plan's checksum does not match its contents")
        plan = msgspec.msgpack.decode(data[_DIGEST_BYTES:], type=PromotionPlan)
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED, f"the plan {path} cannot be read ({error}): copy the plan to this machine again"
        ) from error
    expected_id = plan.cluster_id if config.standby is None else plan.manifest.cluster_id
    if config.cluster_id != expected_id or _list_replicas(config) != plan.replicas:
        message = f"{path} is the plan for another standby, or for other replicas than cluster.yml lists"
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, f"{message}: use the same cluster.yml on every machine")
    archive = _find_archive(config, plan)
    archived_indexes = {group.group: group.log_index for group in read_manifest(archive).groups}
    if any(archived_indexes.get(group.group, 0) < group.log_index for group in plan.manifest.groups):
        message = f"{archive} ends before the archive from which the plan was made"
        raise EngineStopped(
            ExitCode.REFUSED, f"{message}: update this machine's copy of the archive, and run this again"
        )
    return plan


def apply_plan(path: Path, folder: Path, report: Callable[[str], None]) -> RecoveredCluster:
    """Promote this machine's stopped replicas by the plan in `path`, and rewrite the cluster.yml in `folder`.

    Raises `EngineStopped`, with INCOMPLETE if other machines must first add their groups to the plan.
    """
    config = load_folder_config(folder)
    plan, cold_storage = read_plan(path, config), open_cold_storage(config)
    archive = _find_archive(config, plan)
    owners = (plan.manifest.cluster_id, INTERIM_OWNER.format(cluster_id=plan.cluster_id), plan.cluster_id)
    replicas = [replica for replica in _find_local_replicas(config, owners) if replica.owner != plan.cluster_id]
    current_settings = dict[LocalReplica, Settings]()
    for replica in replicas:
        state = _catch_up(replica, plan, archive, cold_storage)
        current_settings[replica] = state.settings
        if replica.group not in plan.ends:
            with open_existing(replica.path) as data_folder:
                decisions, limits = plan.selection.limits.open_decisions, StoreLimits(cold_storage=cold_storage)
                books = msgspec.json.encode(read_books(data_folder, replica.group, decisions, limits))
            plan.ends[replica.group] = GroupEnd(state.head.log_index, state.head.hash, state.settings, books)
            _write_plan(path, plan)
    if missing_groups := sorted(plan.replicas.keys() - plan.ends.keys()):
        raise EngineStopped(
            ExitCode.INCOMPLETE,
            f"the promotion plan still needs group {' and group '.join(map(str, missing_groups))}: copy {path} to a "
            f"machine of group {missing_groups[0]}, and run `posting-engine promote --plan FILE` there. After every "
            "group has been added, copy the completed plan back, and run that command here",
        )
    require_balanced_books([msgspec.json.decode(end.books, type=GroupBooks) for end in plan.ends.values()])
    for replica in replicas:
        _finish(replica, plan, current_settings[replica], cold_storage)
        report(f"replica {replica.name} of group {replica.group} is promoted")
    secure = isinstance(config.security, SecurityConfig) or any(
        was_secure(archive, end.settings) for end in plan.ends.values()
    )
    if config.standby is not None:
        text = build_promoted_config(folder / FILE_NAME, config, plan.cluster_id, secure=secure, plain=plan.plain)
        write_durably(folder / FILE_NAME, text.encode())
    return RecoveredCluster(plan.selection.until_ns, secure, plan.selection)


def _catch_up(
    replica: LocalReplica, plan: PromotionPlan, archive: ArchivePath, cold_storage: ColdStorage | None
) -> StoreProgress:
    """Apply the planned part of the archive to a replica's store, and return the store's state."""
    group, end = _get_archived_group(plan, replica.group), plan.ends.get(replica.group)
    limits, end_index = StoreLimits(cold_storage=cold_storage), plan.selection.limits.groups[replica.group].end_index
    with open_existing(replica.path) as data_folder:
        state = read_store_progress(data_folder, replica.group, limits)
    if replica.owner == plan.manifest.cluster_id:
        if state.head.log_index > group.log_index:
            raise _build_mismatch_error(replica, "has applied records after the end of the promotion plan")
        if state.head.log_index > end_index:  # With the interim owner, a later index would look like a begun `_finish`.
            with open_existing(replica.path) as data_folder:
                advance_store(data_folder, archive, group, (), end_index, limits)
        _assign(replica, INTERIM_OWNER.format(cluster_id=plan.cluster_id))
    elif end is not None and state.head.log_index > end.log_index:  # An interrupted run has begun `_finish`.
        return state
    message = f"{replica.path} was promoted with a later copy of this plan: use the copy that has all groups"
    require(state.settings.cluster_id != plan.cluster_id, ExitCode.REFUSED, message)
    with open_existing(replica.path) as data_folder:
        advance_store(data_folder, archive, group, plan.tails.get(replica.group, ()), end_index, limits)
        state = read_store_progress(data_folder, replica.group, limits)
    if end is not None and state.head.hash != end.state_hash:
        raise _build_mismatch_error(replica, "has a different journal than the promotion plan records for its group")
    return state


def _finish(replica: LocalReplica, plan: PromotionPlan, settings: Settings, cold_storage: ColdStorage | None) -> None:
    """Make a replica that has caught up, and whose store has `settings`, a member of the new cluster."""
    all_settings = [plan.ends[group].settings for group in sorted(plan.ends)]
    is_applied = settings.cluster_id == plan.cluster_id
    changes = [] if is_applied else plan_settings_changes(plan.cluster_id, settings, all_settings)
    caller = Caller(0, 0, restore.PROMOTED_BY.format(cluster_id=plan.manifest.cluster_id), plan.created_ns)
    limits = StoreLimits(cold_storage=cold_storage)
    with open_existing(replica.path) as data_folder:
        head, _ = append_settings_changes(data_folder, replica.group, changes, caller, limits)
        folders, members = {replica.name: replica.path}, plan.replicas[replica.group]
        restore.create_logs(plan.cluster_id, replica.group, folders, members, head, plan.created_ns)
        (replica.path / STANDBY_FILE).unlink(missing_ok=True)
    _assign(replica, plan.cluster_id)


def _find_local_replicas(config: ClusterConfig, owners: tuple[str, ...]) -> list[LocalReplica]:
    """Return the replicas whose folders are here. Their identity files decide, because machines can share a path.

    Raises `EngineStopped` if a folder belongs to a cluster that is not among `owners`.
    """
    replicas = []
    for group in config.groups:
        for replica in group.replicas:
            identity = read_identity(path := Path(replica.folder))
            if identity is not None and (identity.group, identity.replica) == (group.group, replica.id):
                message = f"{path} belongs to cluster {identity.cluster_id}: continue the promotion that began there"
                require(identity.cluster_id in owners, ExitCode.CLUSTER_MISMATCH, message)
                replicas.append(LocalReplica(group.group, replica.id, path, identity.cluster_id))
    message = "none of the data folders in cluster.yml is on this machine: run this on a machine that has a replica"
    require(bool(replicas), ExitCode.DATA_MISSING, message)
    return replicas


def _build_mismatch_error(replica: LocalReplica, problem: str) -> EngineStopped:
    return EngineStopped(
        ExitCode.REFUSED,
        f"replica {replica.name} of group {replica.group} {problem}. If no replica has used the plan yet, make a new "
        f"plan from the newest archive. Otherwise move {replica.path} away, and `replace` the replica after the others "
        "have started.",
    )


def _assign(replica: LocalReplica, owner: str) -> None:
    reassign_folder(replica.path, FolderIdentity(owner, replica.group, replica.name))


def _find_archive(config: ClusterConfig, plan: PromotionPlan) -> ArchivePath:
    return newest_archive(parse_archive_path(config.standby or plan.archive_root))


def _get_archived_group(plan: PromotionPlan, number: int) -> ArchivedGroup:
    return next(group for group in plan.manifest.groups if group.group == number)


def _list_replicas(config: ClusterConfig) -> dict[int, list[str]]:
    return {group.group: sorted(replica.id for replica in group.replicas) for group in config.groups}
