"""The `standby` and `promote` commands, which create a standby cluster from an archive and turn it into a primary."""

import contextlib
import json
import os
import re
import secrets
import shutil
import signal
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import click
import msgspec

from apps.common.cluster_file import (
    FILE_NAME,
    REPLICA_NAMES,
    ClusterShape,
    ExistingCluster,
    load_folder_config,
    new_cluster_text,
    replica_folder,
)
from apps.common.output import print_line
from apps.common.values import NS_PER_S, describe_restored_data, format_timestamp
from cli.admin.groups import write_group
from cli.backups.staging import staged_cluster
from cli.cluster.kernels import compile_with_progress
from cli.cluster.up import LOGS_FOLDER
from cli.cluster.up_state import PROMOTING_FILE, find_supervisor_pid, hold_supervisor_lock
from cli.options import (
    archive_argument,
    folder_option,
    new_folder_option,
    plain_option,
    port_option,
    replicas_option,
    routers_option,
)
from cli.security.certs import append_security_section, certify_new_groups, print_start_instructions, was_secure
from engine.config import ClusterConfig, SecurityConfig, load_config, parse_config, resolve_config_folder
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.files import write_durably

if TYPE_CHECKING:
    from engine.storage.archive.manifest import ArchiveManifest
    from engine.storage.archive.rebuild import StoreProgress
    from engine.storage.cold.cold_storage import ColdStorage


STANDBY_CONFIG_TEMPLATE: Final = """
# This cluster follows the archive of another one, until `posting-engine promote` takes this key away.
standby: {archive}
"""


@click.command()
@archive_argument
@new_folder_option
@replicas_option
@routers_option
@port_option
@plain_option
def standby(archive: Path, folder: Path, replicas: int, routers: int, port: int | None, plain: bool) -> None:
    """Create a standby cluster that follows an archive.

    ARCHIVE is a folder that `backup --follow` keeps up to date. Start the standby with `posting-engine up`. It serves
    stale reads (`--stale`) and refuses all other requests. If the primary cluster is lost, `posting-engine promote`
    turns the standby into an independent cluster.

    Run this command on an existing standby to add the groups that the primary has gained since.
    """
    archive, folder = archive.resolve(), folder.resolve()
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from engine.service.restore import prepare_standby
    from engine.storage.archive.manifest import (
        newest_archive,
        read_manifest,
    )

    archive_root, archive = archive, newest_archive(archive)
    manifest = read_manifest(archive)
    until_ns = manifest.last_consistent_time(manifest.last_ns)
    require(
        0 < manifest.first_ns <= until_ns,
        ExitCode.DATA_MISSING,
        f"{archive} has no point in time that covers all groups yet: run `backup` again, then this command",
    )
    manifest = manifest.with_groups_serving_at(until_ns)
    if (folder / FILE_NAME).exists() and (config := load_config(folder / FILE_NAME)).standby is not None:
        _add_groups(folder, config, archive, manifest, until_ns)
        return
    groups = tuple(group.group for group in manifest.groups)
    shape = ClusterShape(len(groups), replicas, routers, port)
    with staged_cluster(folder, archive) as staging_folder:
        layout = {group: _get_replica_folders(staging_folder, group, replicas) for group in groups}
        settings = prepare_standby(archive, manifest, until_ns, layout, _print_progress)
        text = new_cluster_text(
            settings.ledgers, shape, ExistingCluster(manifest.cluster_id, settings.hash_seed, groups)
        )
        text += STANDBY_CONFIG_TEMPLATE.format(archive=json.dumps(str(archive_root)))
        secure = was_secure(archive, settings)
        write_durably(
            staging_folder / FILE_NAME, (append_security_section(text) if secure and not plain else text).encode()
        )
    print_line(f"{folder} follows {archive_root}, and has all up to {format_timestamp(until_ns)}.")
    print_start_instructions(folder, secure=secure)


def _add_groups(folder: Path, config: ClusterConfig, archive: Path, manifest: "ArchiveManifest", until_ns: int) -> None:
    """Extend an existing standby with the groups that its primary gained after the standby was created."""
    from engine.service.restore import prepare_standby

    path, replicas = folder / FILE_NAME, len(config.groups[0].replicas)
    if manifest.cluster_id != config.cluster_id:
        message = f"{folder} is a standby of another cluster than {archive} is of"
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, f"{message}: name its own archive, or a new folder")
    existing_groups = {group.group for group in config.groups}
    new_groups = [group for group in manifest.groups if group.group not in existing_groups]
    message = f"{folder} is a standby already, with all groups that {archive} has: start it, or name a new folder"
    require(bool(new_groups), ExitCode.REFUSED, message)
    for group in sorted(new_groups, key=lambda group: group.group):
        folders = _get_replica_folders(folder, group.group, replicas)
        for leftover in folders.values():
            # Left by an earlier attempt; cluster.yml does not list it yet.
            shutil.rmtree(leftover, ignore_errors=True)
        prepare_standby(
            archive, manifest.with_groups((group.group,)), until_ns, {group.group: folders}, _print_progress
        )
        write_group(path, group.group, replicas)
        print_line(f"group {group.group} is in {path}, and has all up to {format_timestamp(until_ns)}")
    certify_new_groups(config, folder)
    print_line(f"now run `posting-engine up --reload --folder {folder}`, or start it")


def _get_replica_folders(folder: Path, group: int, replicas: int) -> dict[str, Path]:
    return {name: folder / replica_folder(group, name) for name in REPLICA_NAMES[:replicas]}


def _print_progress(line: str) -> None:
    click.echo(line, err=True)


# Promotion of a standby.

STOP_SLACK_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.1
ARCHIVE_IDLE_S: Final = 5.0
"""Time without archive growth after which the primary is presumed lost.

`backup --follow` writes more often than this.
"""
DEGRADED_ARCHIVE_IDLE_S: Final = 60.0
"""Time without archive growth after which the primary cluster is presumed lost, if one of its groups is unresponsive.

It is longer than usual because each backup round then waits for that group.
"""


class PromotionMarker(msgspec.Struct, frozen=True):
    """The stored parameters of a standby's promotion in progress, so that a rerun after an interruption uses the same
    ones.
    """

    cluster_id: str
    until_ns: int


class PromotionResult(NamedTuple):
    """The result of promoting a standby."""

    until_ns: int
    """The time up to which the new cluster has every write."""
    has_later_writes: bool
    """Whether the new cluster also has some writes from after `until_ns`."""
    secure: bool
    """Whether the primary cluster was secure, meaning that it required TLS certificates."""


@click.command()
@folder_option
@click.option(
    "--without-archive",
    "is_alone",
    is_flag=True,
    help="Do not apply the rest of the archive first. Writes that the standby has not applied are lost, so "
    "use it only if the archive is lost or damaged. Requires a cluster of one group.",
)
@click.option(
    "--yes",
    "is_sure",
    is_flag=True,
    help="Skip the check that the archive has stopped growing (with --without-archive: that it is absent). If the "
    "primary is alive, two clusters accept writes and the same money can be spent in both.",
)
@plain_option
def promote(folder: Path, is_alone: bool, is_sure: bool, plain: bool) -> None:
    """Promote a standby to an independent cluster.

    Use it only after the primary cluster is lost or stopped, because the two clusters keep separate books from then on.
    The command stops the standby in --folder if it is running, and applies the rest of the archive.

    Writes that the primary acknowledged after the printed time are missing. Callers must send them again with the same
    ids.
    """
    config = _load_standby_config(folder)
    compile_with_progress()
    from engine.storage.cold.cold_storage import open_cold_storage

    # Run every check before stopping the standby, so that it keeps serving reads if the promotion is refused.
    cold_storage = open_cold_storage(config)
    _build_promoted_config(folder / FILE_NAME, config, secrets.token_hex(16), secure=False)
    if is_alone:
        message = (
            "only the archive can bring several groups to one moment: bring a copy of it back, and promote by that"
        )
        require(len(config.groups) == 1, ExitCode.REFUSED, message)
    else:
        _load_standby_archive(folder, config)
    if not is_sure:
        (_require_archive_absent if is_alone else _require_primary_lost)(Path(config.standby or ""))
    _stop_standby(folder / LOGS_FOLDER, config.limits.drain_ms_max / 1000 + STOP_SLACK_S)
    with hold_supervisor_lock(folder / LOGS_FOLDER, None):
        try:
            result = (_promote_without_archive if is_alone else _promote_from_archive)(
                folder, _load_standby_config(folder), cold_storage, plain=plain
            )
        except KeyboardInterrupt:
            raise EngineStopped(ExitCode.INCOMPLETE, "the promotion was interrupted: run this again") from None
    print_line(
        f"{folder} is a cluster of its own, with "
        f"{describe_restored_data(result.until_ns, beyond=result.has_later_writes)}."
    )
    print_line(
        "What was acknowledged later is missing: let callers send again, with the same ids, what they sent since then."
    )
    print_start_instructions(folder, secure=result.secure, promoted=True)


def _load_standby_config(folder: Path) -> ClusterConfig:
    config = load_folder_config(folder)
    message = f"{folder / FILE_NAME} is not a standby's: create one with `posting-engine standby ARCHIVE --to FOLDER`"
    require(config.standby is not None, ExitCode.REFUSED, message)
    return config


def _require_archive_absent(archive_root: Path) -> None:
    """Refuse `--without-archive` if the archive exists, because it may have newer data and the primary may be alive."""
    from engine.storage.archive.manifest import is_archive, newest_archive

    message = f"{archive_root} is there, and may have more than this standby: leave --without-archive out"
    require(
        not is_archive(newest_archive(archive_root)),
        ExitCode.REFUSED,
        f"{message}; add --yes if it is damaged, or older",
    )


def _require_primary_lost(archive_root: Path) -> None:
    """Refuse to promote while the primary is alive, which shows as an archive that keeps growing.

    File modification times are no evidence, because the files may be copies. The archive is watched only if its last
    record is recent by this machine's clock.
    """
    from engine.storage.archive.manifest import (
        is_archive,
        newest_archive,
        read_manifest,
    )
    from engine.storage.archive.tail import read_tail
    from engine.storage.archive.writer import is_being_written

    first_ns, start_s, has_announced = 0, time.monotonic(), False
    while is_archive(archive := newest_archive(archive_root)):
        manifest = read_manifest(archive)
        last_ns = max((group.last_ns for group in manifest.groups), default=0)
        first_ns = first_ns or last_ns
        message = (
            f"the primary cluster is alive, because {archive} is growing: it has a record from "
            f"{format_timestamp(last_ns)}"
        )
        require(last_ns == first_ns, ExitCode.REFUSED, f"{message}; stop that cluster first, or add --yes to run both")
        idle_s = max((time.time_ns() - last_ns) / NS_PER_S, time.monotonic() - start_s)
        if idle_s > ARCHIVE_IDLE_S:
            is_followed = len(manifest.groups) > 1 and idle_s <= DEGRADED_ARCHIVE_IDLE_S and is_being_written(archive)
            if not is_followed or all(read_tail(archive, group, manifest) is not None for group in manifest.groups):
                return  # Either no backup is waiting for a group, or the backup found that no group has a leader.
            if not has_announced:
                has_announced = True
                click.echo(
                    "Waiting, for up to a minute, for the backup to report whether any group is alive.", err=True
                )
        time.sleep(POLL_INTERVAL_S)


def _load_standby_archive(folder: Path, config: ClusterConfig) -> tuple[Path, "ArchiveManifest"]:
    """Return the path and manifest of the archive that the standby follows.

    Raises `EngineStopped` unless the standby and the archive have the same groups.
    """
    from engine.storage.archive.manifest import is_archive, newest_archive, read_manifest

    archive_root = Path(config.standby or "")
    archive = newest_archive(archive_root)
    message = f"{archive_root} holds no archive: bring it back, or, if that is lost too, add --without-archive"
    require(is_archive(archive), ExitCode.DATA_MISSING, message)
    manifest = read_manifest(archive)
    if added_group := manifest.first_unknown_group({group.group for group in config.groups}):
        message = (
            f"group {added_group.group} was added to the cluster after this standby was made, which lacks its accounts"
        )
        raise EngineStopped(
            ExitCode.REFUSED, f"{message}: run `posting-engine standby {archive_root} --to {folder}`, then this"
        )
    _require_current_archive({group.group for group in config.groups} <= {group.group for group in manifest.groups})
    return archive, manifest


def _promote_from_archive(
    folder: Path, config: ClusterConfig, cold_storage: "ColdStorage | None", *, plain: bool
) -> PromotionResult:
    """Apply the rest of the archive to the standby and make it an independent cluster."""
    from engine.service.restore import order_intact_first
    from engine.service.restore import promote as promote_groups
    from engine.storage.archive.tail import extend_with_tails, read_tails

    (archive, manifest), layout = _load_standby_archive(folder, config), _get_folder_layout(config)
    tails = read_tails(archive, manifest)
    full_manifest = extend_with_tails(manifest, tails)
    until_ns = full_manifest.last_consistent_time(full_manifest.last_ns)
    ordered_layout, group_states = order_intact_first(manifest, layout, cold_storage)
    promotion = _begin_promotion(folder, until_ns, group_states)
    secure = _was_secure(archive, config, group_states)
    text = _build_promoted_config(folder / FILE_NAME, config, promotion.cluster_id, secure=secure and not plain)
    beyond = bool(tails)
    promote_groups(
        archive,
        manifest,
        promotion.until_ns,
        promotion.cluster_id,
        ordered_layout,
        group_states,
        _print_progress,
        tails,
        cold_storage=cold_storage,
        beyond=beyond,
    )
    _finish_promotion(folder, text)
    return PromotionResult(promotion.until_ns, beyond, secure)


def _promote_without_archive(
    folder: Path, config: ClusterConfig, cold_storage: "ColdStorage | None", *, plain: bool
) -> PromotionResult:
    """Make the standby an independent cluster with only the data that it has already applied."""
    from engine.service.restore import order_intact_first
    from engine.service.restore import promote as promote_groups
    from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest

    manifest = ArchiveManifest(config.cluster_id, tuple(ArchivedGroup(group.group) for group in config.groups))
    layout, group_states = order_intact_first(manifest, _get_folder_layout(config), cold_storage, furthest=True)
    promotion = _begin_promotion(folder, max(state.time_ns for state in group_states.values()), group_states)
    secure = _was_secure(None, config, group_states)
    text = _build_promoted_config(folder / FILE_NAME, config, promotion.cluster_id, secure=secure and not plain)
    promote_groups(
        None,
        manifest,
        promotion.until_ns,
        promotion.cluster_id,
        layout,
        group_states,
        _print_progress,
        {},
        cold_storage=cold_storage,
    )
    _finish_promotion(folder, text)
    return PromotionResult(promotion.until_ns, False, secure)


def _was_secure(archive: Path | None, config: ClusterConfig, group_states: Mapping[int, "StoreProgress"]) -> bool:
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


def _begin_promotion(folder: Path, until_ns: int, group_states: Mapping[int, "StoreProgress"]) -> PromotionMarker:
    """Record the start of a standby's promotion, or resume an interrupted promotion.

    A resumed promotion keeps its original point in time if any group already has the new cluster id. Otherwise it uses
    `until_ns`, because the standby may have applied more of the archive in the meantime.
    """
    path, cluster_id = folder / PROMOTING_FILE, secrets.token_hex(16)
    if path.exists():
        previous_marker = msgspec.json.decode(path.read_bytes(), type=PromotionMarker)
        if any(state.settings.cluster_id == previous_marker.cluster_id for state in group_states.values()):
            return previous_marker
        cluster_id = previous_marker.cluster_id
    else:
        _require_current_archive(all(state.time_ns <= until_ns for state in group_states.values()))
    promotion = PromotionMarker(cluster_id, until_ns)
    write_durably(path, msgspec.json.encode(promotion))
    return promotion


def _require_current_archive(is_newest: bool) -> None:
    """Refuse an archive that ends before the standby's data, because it could not bring all groups to the same time."""
    message = "the archive ends before what this standby has: bring its newest copy back, then start this again"
    require(is_newest, ExitCode.REFUSED, message)


def _build_promoted_config(path: Path, config: ClusterConfig, cluster_id: str, *, secure: bool) -> str:
    """Return the text of cluster.yml with the new cluster id and without the `standby` key.

    A `security` section is added if `secure` is set and there is none. The rest of the text is unchanged.
    """
    text = re.sub(r"^cluster_id:.*$", f"cluster_id: {json.dumps(cluster_id)}", path.read_text(), flags=re.MULTILINE)
    text = re.sub(r"^(#.*`posting-engine promote`.*\n)?standby:.*\n?", "", text, flags=re.MULTILINE)
    expected_config = msgspec.structs.replace(config, cluster_id=cluster_id, standby=None)
    if parse_config(text.encode(), folder=resolve_config_folder(path), name=str(path)) != expected_config:
        message = f"{path} cannot be edited automatically: write `cluster_id` and `standby` on lines of their own"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{message}, then start this again")
    return append_security_section(text) if secure and not isinstance(config.security, SecurityConfig) else text


def _stop_standby(logs: Path, timeout_s: float) -> None:
    """Stop the standby's supervisor if it runs on this machine, and wait for it to exit."""
    pid, deadline_s = find_supervisor_pid(logs), time.monotonic() + timeout_s
    if pid is not None:
        print_line("The standby is being stopped.")
        with contextlib.suppress(ProcessLookupError):  # The process has just exited.
            os.kill(pid, signal.SIGTERM)
    while find_supervisor_pid(logs) == pid is not None and time.monotonic() < deadline_s:
        time.sleep(POLL_INTERVAL_S)
