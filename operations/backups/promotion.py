"""Promotes a standby whose data folders are all on this machine. `planned_promotion` covers several machines."""

import json
import re
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from engine.config import ClusterConfig, SecurityConfig, parse_config, resolve_config_folder, split_address
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists, is_dir
from engine.service.backups import restore
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, is_archive, newest_archive, read_manifest
from engine.storage.archive.paths import ArchivePath, parse_archive_path
from engine.storage.archive.rebuild import StoreProgress
from engine.storage.archive.restore_limits import RestoreLimits
from engine.storage.archive.tail import Tails, read_tails
from engine.storage.cold.cold_storage import open_cold_storage
from engine.storage.files import write_durably
from engine.storage.recovery import StoreLimits
from operations.backups.new_cluster import RecoveredCluster, was_secure
from operations.backups.selection import Selection, select_records
from operations.common.cluster_file import (
    FILE_NAME,
    PROMOTING_FILE,
    append_plain_consent,
    append_security_section,
    load_folder_config,
)


class PromotionMarker(msgspec.Struct, frozen=True):
    """The stored parameters of a standby's promotion in progress, so that a rerun after an interruption uses the same
    ones.
    """

    cluster_id: str
    until_ns: int
    selection: Selection | None = None
    """None if the promotion does not use the archive, or has not recorded its selection."""


def load_standby_config(folder: Path) -> ClusterConfig:
    """Load a folder's cluster.yml. Raises `EngineStopped` unless it describes a standby."""
    config = load_folder_config(folder)
    message = (
        f"{folder / FILE_NAME} does not configure a standby: create one with `posting-engine standby ARCHIVE --to "
        "FOLDER`"
    )
    require(config.standby is not None, ExitCode.REFUSED, message)
    return config


def check_promotion(folder: Path, config: ClusterConfig, *, has_archive: bool) -> None:
    """Raise `EngineStopped` if a promotion would fail for a reason that shows while the standby is still running."""
    open_cold_storage(config)
    build_promoted_config(folder / FILE_NAME, config, secrets.token_hex(16), secure=False)
    if has_archive:
        load_standby_archive(folder, config)
    else:
        message = (
            "a standby with several groups needs the archive to reach a consistent point in time: restore a copy of "
            "the archive, and promote without --without-archive"
        )
        require(len(config.groups) == 1, ExitCode.REFUSED, message)


def require_folders_here(config: ClusterConfig) -> None:
    """Raise `EngineStopped` if the standby spans several hosts and some of its data folders are not on this one.

    An operator who promoted each machine separately would get as many different clusters.
    """
    replicas = [replica for group in config.groups for replica in group.replicas]
    local_folders = {replica.folder for replica in replicas if is_dir(Path(replica.folder))}
    if len({split_address(replica.peer)[0] for replica in replicas}) > 1 and len(local_folders) < len(replicas):
        problem = f"only {len(local_folders)} of the standby's {len(replicas)} data folders are on this machine"
        remedy = "pass --new-plan FILE here, and --plan FILE on the other machines"
        raise EngineStopped(ExitCode.REFUSED, f"{problem}: {remedy}; or create the other folders here, empty")


def load_standby_archive(folder: Path, config: ClusterConfig) -> tuple[ArchivePath, ArchiveManifest]:
    """Return the path and manifest of the archive that the standby follows.

    Raises `EngineStopped` unless the standby and the archive have the same groups.
    """
    archive_root = parse_archive_path(config.standby or "")
    archive = newest_archive(archive_root)
    message = f"{archive_root} holds no archive: restore the archive or, if it is lost, add --without-archive"
    require(is_archive(archive), ExitCode.DATA_MISSING, message)
    manifest = read_manifest(archive)
    if added_group := manifest.first_unknown_group({group.group for group in config.groups}):
        message = (
            f"group {added_group.group} was added to the cluster after this standby was created, so the standby is "
            "missing its accounts"
        )
        raise EngineStopped(
            ExitCode.REFUSED,
            f"{message}: run `posting-engine standby {archive_root} --to {folder}`, then repeat this command",
        )
    _require_current_archive({group.group for group in config.groups} <= {group.group for group in manifest.groups})
    return archive, manifest


def promote_from_archive(folder: Path, report: Callable[[str], None], *, plain: bool) -> RecoveredCluster:
    """Apply the rest of the archive to the standby and make it an independent cluster."""
    config = load_standby_config(folder)
    cold_storage = open_cold_storage(config)
    archive, manifest = load_standby_archive(folder, config)
    tails = read_tails(archive, manifest)
    layout, group_states = restore.order_intact_first(manifest, _get_folder_layout(config), cold_storage)
    promotion = _read_marker(folder)
    if promotion is None:
        _require_current_archive(
            all(group_states[group.group].head.log_index <= group.log_index for group in manifest.groups)
        )
    # The standby may have applied more of the archive since an interruption, unless a group has the new cluster id.
    if promotion is None or all(state.settings.cluster_id != promotion.cluster_id for state in group_states.values()):
        stores = {group: next(iter(folders.values())) for group, folders in layout.items()}
        selection = select_standby_records(folder, config, archive, manifest, tails, stores)
        promotion = _write_marker(folder, promotion, selection.until_ns, selection)
    if promotion.selection is None:
        message = "this promotion was begun with --without-archive or by an earlier release: finish it in the same way"
        raise EngineStopped(ExitCode.REFUSED, message)
    secure = _was_secure(archive, config, group_states)
    text = build_promoted_config(folder / FILE_NAME, config, promotion.cluster_id, secure=secure, plain=plain)
    limits, cluster_id = promotion.selection.limits, promotion.cluster_id
    restore.promote(
        archive, manifest, limits, cluster_id, layout, group_states, report, tails, cold_storage=cold_storage
    )
    _finish_promotion(folder, text)
    return RecoveredCluster(promotion.until_ns, secure, promotion.selection)


def select_standby_records(
    folder: Path,
    config: ClusterConfig,
    archive: ArchivePath,
    manifest: ArchiveManifest,
    tails: Tails,
    stores: Mapping[int, Path],
) -> Selection:
    """Run `select_records` for a standby. Raises `EngineStopped` if the result would not have all of its groups."""
    limits = StoreLimits(cold_storage=open_cold_storage(config))
    selection = select_records(archive, manifest, tails, None, folder, stores, limits)
    if dropped_groups := selection.limits.groups.keys() - selection.restored_groups:
        message = (
            f"the cutover to group {min(dropped_groups)} depends on lost records, so that group cannot be promoted"
        )
        raise EngineStopped(ExitCode.REFUSED, f"{message}: run `posting-engine restore {archive} --to FOLDER` instead")
    return selection


def promote_without_archive(folder: Path, report: Callable[[str], None], *, plain: bool) -> RecoveredCluster:
    """Make the standby an independent cluster with only the data that it has already applied."""
    config = load_standby_config(folder)
    cold_storage = open_cold_storage(config)
    manifest = ArchiveManifest(config.cluster_id, tuple(ArchivedGroup(group.group) for group in config.groups))
    layout, group_states = restore.order_intact_first(manifest, _get_folder_layout(config), cold_storage, furthest=True)
    promotion = _read_marker(folder)
    if promotion is None or all(state.settings.cluster_id != promotion.cluster_id for state in group_states.values()):
        promotion = _write_marker(folder, promotion, max(state.time_ns for state in group_states.values()), None)
    secure = _was_secure(None, config, group_states)
    text = build_promoted_config(folder / FILE_NAME, config, promotion.cluster_id, secure=secure, plain=plain)
    restore.promote(
        None,
        manifest,
        RestoreLimits({}),
        promotion.cluster_id,
        layout,
        group_states,
        report,
        {},
        cold_storage=cold_storage,
    )
    _finish_promotion(folder, text)
    return RecoveredCluster(promotion.until_ns, secure)


def _was_secure(archive: ArchivePath | None, config: ClusterConfig, group_states: Mapping[int, StoreProgress]) -> bool:
    """Return whether the primary cluster required TLS certificates, according to cluster.yml, the archive or the stored
    settings.
    """
    has_section = isinstance(config.security, SecurityConfig)
    return has_section or any(was_secure(archive, state.settings) for state in group_states.values())


def _get_folder_layout(config: ClusterConfig) -> dict[int, dict[str, Path]]:
    return {group.group: {replica.id: Path(replica.folder) for replica in group.replicas} for group in config.groups}


def _finish_promotion(folder: Path, text: str) -> None:
    """Finish a promotion by writing the new cluster.yml and removing the marker file."""
    write_durably(folder / FILE_NAME, text.encode())
    (folder / PROMOTING_FILE).unlink()


def _read_marker(folder: Path) -> PromotionMarker | None:
    """Return the parameters of an interrupted promotion, or None if there was none."""
    path = folder / PROMOTING_FILE
    return msgspec.json.decode(path.read_bytes(), type=PromotionMarker) if exists(path) else None


def _write_marker(
    folder: Path, previous: PromotionMarker | None, until_ns: int, selection: Selection | None
) -> PromotionMarker:
    """Record the parameters of a promotion, which keeps the cluster id of an interrupted promotion."""
    promotion = PromotionMarker(secrets.token_hex(16) if previous is None else previous.cluster_id, until_ns, selection)
    write_durably(folder / PROMOTING_FILE, msgspec.json.encode(promotion))
    return promotion


def _require_current_archive(is_newest: bool) -> None:
    """Refuse an archive that ends before the standby's data, because the promotion would lose the newer records."""
    message = (
        "the archive is older than this standby's data: restore the newest copy of the archive, then repeat this "
        "command"
    )
    require(is_newest, ExitCode.REFUSED, message)


def build_promoted_config(
    path: Path, config: ClusterConfig, cluster_id: str, *, secure: bool, plain: bool = False
) -> str:
    """Return the text of cluster.yml with the new cluster id and without the `standby` key.

    A `security` section is added if `secure` is set and there is none, unless `plain` is set. The rest of the text is
    unchanged.
    """
    text = re.sub(r"^cluster_id:.*$", f"cluster_id: {json.dumps(cluster_id)}", path.read_text(), flags=re.MULTILINE)
    text = re.sub(r"^(#.*`posting-engine promote`.*\n)?standby:.*\n?", "", text, flags=re.MULTILINE)
    expected_config = msgspec.structs.replace(config, cluster_id=cluster_id, standby=None)
    if parse_config(text.encode(), folder=resolve_config_folder(path), name=str(path)) != expected_config:
        message = f"{path} cannot be edited automatically: write `cluster_id` and `standby` on lines of their own"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{message}, then repeat this command")
    if plain:
        return append_plain_consent(text)
    return append_security_section(text) if secure and not isinstance(config.security, SecurityConfig) else text
