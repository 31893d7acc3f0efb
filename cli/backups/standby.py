"""`posting-engine standby`: make a cluster that follows another one's archive."""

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
    Known,
    Shape,
    config_of,
    folder_of_replica,
    new_cluster_text,
)
from apps.common.output import say
from apps.common.values import NS_PER_S, restored_text, time_text
from cli.admin.groups import write_group
from cli.backups.staging import staged_cluster
from cli.cluster.kernels import compile_in_sight
from cli.cluster.up import LOGS_FOLDER
from cli.cluster.up_state import PROMOTING_FILE, only_supervisor, supervisor_of
from cli.options import (
    archive_argument,
    folder_option,
    new_folder_option,
    plain_option,
    port_option,
    replicas_option,
    routers_option,
)
from cli.security.certs import certify_new_groups, say_how_to_start, was_secure, with_section
from engine.config import ClusterConfig, SecurityConfig, folder_of, load_config, parse_config
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.files import write_durably

if TYPE_CHECKING:
    from engine.storage.archive.manifest import Manifest
    from engine.storage.archive.rebuild import Standing


STANDBY_LINES: Final = """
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
    """Make a cluster that follows the folder ARCHIVE, which `backup --follow` keeps up to date.

    Started with `posting-engine up`, it answers reads that may be stale (`--stale`), and refuses all others. Should the
    other cluster be lost, `posting-engine promote` makes it one of its own. For a standby that is there already, this
    adds the groups that the other cluster has got since.
    """
    archive, folder = archive.resolve(), folder.resolve()
    compile_in_sight()
    # Imported here: `--help` must not wait for the compiled kernels.
    from engine.service.restore import prepare_standby
    from engine.storage.archive.manifest import (
        newest_archive,
        read_manifest,
    )

    kept, archive = archive, newest_archive(archive)
    manifest = read_manifest(archive)
    until_ns = manifest.whole_at(manifest.last_ns)
    require(
        0 < manifest.first_ns <= until_ns,
        ExitCode.DATA_MISSING,
        f"{archive} holds no moment that is whole over all groups yet: run `backup` again, then this",
    )
    manifest = manifest.serving_at(until_ns)
    if (folder / FILE_NAME).exists() and (config := load_config(folder / FILE_NAME)).standby is not None:
        _add_groups(folder, config, archive, manifest, until_ns)
        return
    groups = tuple(one.group for one in manifest.groups)
    shape = Shape(len(groups), replicas, routers, port)
    with staged_cluster(folder, archive) as made:
        layout = {group: _folders(made, group, replicas) for group in groups}
        settings = prepare_standby(archive, manifest, until_ns, layout, _tell)
        text = new_cluster_text(settings.ledgers, shape, Known(manifest.cluster_id, settings.hash_seed, groups))
        text += STANDBY_LINES.format(archive=json.dumps(str(kept)))
        secure = was_secure(archive, settings)
        write_durably(made / FILE_NAME, (with_section(text) if secure and not plain else text).encode())
    say(f"{folder} follows {kept}, and has all up to {time_text(until_ns)}.")
    say_how_to_start(folder, secure=secure)


def _add_groups(folder: Path, config: ClusterConfig, archive: Path, manifest: "Manifest", until_ns: int) -> None:
    """Let a standby follow the groups, too, that its cluster got after it was made."""
    from engine.service.restore import prepare_standby

    path, replicas = folder / FILE_NAME, len(config.groups[0].replicas)
    if manifest.cluster_id != config.cluster_id:
        words = f"{folder} is a standby of another cluster than {archive} is of"
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, f"{words}: name its own archive, or a new folder")
    known = {one.group for one in config.groups}
    lacking = [one for one in manifest.groups if one.group not in known]
    words = f"{folder} is a standby already, with all groups that {archive} has: start it, or name a new folder"
    require(bool(lacking), ExitCode.REFUSED, words)
    for one in sorted(lacking, key=lambda one: one.group):
        folders = _folders(folder, one.group, replicas)
        for left in folders.values():
            shutil.rmtree(left, ignore_errors=True)  # by an earlier try: nothing names it yet
        prepare_standby(archive, manifest.of((one.group,)), until_ns, {one.group: folders}, _tell)
        write_group(path, one.group, replicas)
        say(f"group {one.group} is in {path}, and has all up to {time_text(until_ns)}")
    certify_new_groups(config, folder)
    say(f"now run `posting-engine up --reload --folder {folder}`, or start it")


def _folders(folder: Path, group: int, replicas: int) -> dict[str, Path]:
    return {name: folder / folder_of_replica(group, name) for name in REPLICA_NAMES[:replicas]}


def _tell(line: str) -> None:
    click.echo(line, err=True)


# `posting-engine promote`: make a standby a cluster of its own.

STOP_SLACK_S: Final = 30.0
LOOK_S: Final = 0.1
LIVES_S: Final = 5.0
"""An archive that `backup --follow` writes ends later than this ago, and grows within it."""
LIVES_IN_PART_S: Final = 60.0
"""The same while a group is silent, for which each round of the backup waits."""


class Begun(msgspec.Struct, frozen=True):
    """What a promotion is about, so that one that was interrupted ends as it began."""

    cluster_id: str
    until_ns: int


class Promoted(NamedTuple):
    """What became of a standby."""

    until_ns: int
    """The moment of which the new cluster has all."""
    beyond: bool
    """Whether it has something of later ones."""
    secure: bool
    """Whether the other cluster was."""


@click.command()
@folder_option
@click.option(
    "--without-archive",
    "is_alone",
    is_flag=True,
    help="The archive is lost, too: go by what the standby has. Only for a cluster of one group.",
)
@click.option("--yes", "is_sure", is_flag=True, help="Also while the archive grows, or is there and not to be used.")
@plain_option
def promote(folder: Path, is_alone: bool, is_sure: bool, plain: bool) -> None:
    """Make the standby in --folder a cluster of its own, with all that its archive has.

    Only once the other cluster is lost, or stopped: from then on each has its own books. A standby that runs is stopped
    first. What the other cluster acknowledged later than the moment that is told is missing: callers send it again,
    with the same ids.
    """
    config = _standby_of(folder)
    compile_in_sight()
    # What can be refused is so while the standby still answers reads.
    if is_alone:
        words = "only the archive can bring several groups to one moment: bring a copy of it back, and promote by that"
        require(len(config.groups) == 1, ExitCode.REFUSED, words)
    else:
        _archive_of(folder, config)
    if not is_sure:
        (_require_gone if is_alone else _require_lost)(Path(config.standby or ""))
    _stop(folder / LOGS_FOLDER, config.limits.drain_ms_max / 1000 + STOP_SLACK_S)
    with only_supervisor(folder / LOGS_FOLDER, None):
        try:
            made = (_promote_alone if is_alone else _promote)(folder, _standby_of(folder), plain=plain)
        except KeyboardInterrupt:
            raise EngineStopped(ExitCode.INCOMPLETE, "the promotion was interrupted: run this again") from None
    say(f"{folder} is a cluster of its own, with {restored_text(made.until_ns, beyond=made.beyond)}.")
    say("What was acknowledged later is missing: let callers send again, with the same ids, what they sent since then.")
    say_how_to_start(folder, secure=made.secure)


def _standby_of(folder: Path) -> ClusterConfig:
    config = config_of(folder)
    words = f"{folder / FILE_NAME} is no standby's: make one by `posting-engine standby ARCHIVE --to FOLDER`"
    require(config.standby is not None, ExitCode.REFUSED, words)
    return config


def _require_gone(kept: Path) -> None:
    """Refuse to pass over an archive that is there: it may have more than the standby, and its cluster may live."""
    from engine.storage.archive.manifest import is_archive, newest_archive

    words = f"{kept} is there, and may have more than this standby: leave --without-archive out"
    require(not is_archive(newest_archive(kept)), ExitCode.REFUSED, f"{words}; add --yes if it is damaged, or older")


def _require_lost(kept: Path) -> None:
    """Refuse while the other cluster lives: its archive gets moments that are new by this machine's clock. How young
    the files are says nothing, as they may be copies. Only an archive that ends shortly ago is watched, for as long."""
    from engine.storage.archive.manifest import (
        is_archive,
        newest_archive,
        read_manifest,
    )
    from engine.storage.archive.tail import read_tail
    from engine.storage.archive.writer import is_written

    first_ns, began_s, is_said = 0, time.monotonic(), False
    while is_archive(archive := newest_archive(kept)):
        manifest = read_manifest(archive)
        last_ns = max((one.last_ns for one in manifest.groups), default=0)
        first_ns = first_ns or last_ns
        words = f"the other cluster lives, as {archive} grows: it has what was logged at {time_text(last_ns)}"
        require(last_ns == first_ns, ExitCode.REFUSED, f"{words}; stop that cluster first, or add --yes for two")
        still_s = max((time.time_ns() - last_ns) / NS_PER_S, time.monotonic() - began_s)
        if still_s > LIVES_S:
            is_followed = len(manifest.groups) > 1 and still_s <= LIVES_IN_PART_S and is_written(archive)
            if not is_followed or all(read_tail(archive, one, manifest) is not None for one in manifest.groups):
                return  # the latter: its backup has found no group led
            if not is_said:
                is_said = True
                click.echo("Waiting, for up to a minute, for the backup to say whether any group lives.", err=True)
        time.sleep(LOOK_S)


def _archive_of(folder: Path, config: ClusterConfig) -> tuple[Path, "Manifest"]:
    """Return the archive that a standby follows; raises `EngineStopped` unless it has the same groups."""
    from engine.storage.archive.manifest import is_archive, newest_archive, read_manifest

    kept = Path(config.standby or "")
    archive = newest_archive(kept)
    words = f"{kept} holds no archive: bring it back, or, if that is lost too, add --without-archive"
    require(is_archive(archive), ExitCode.DATA_MISSING, words)
    manifest = read_manifest(archive)
    if added := manifest.added_to({one.group for one in config.groups}):
        words = f"group {added.group} was added to the cluster after this standby was made, which lacks its accounts"
        raise EngineStopped(ExitCode.REFUSED, f"{words}: run `posting-engine standby {kept} --to {folder}`, then this")
    _require_newest({one.group for one in config.groups} <= {one.group for one in manifest.groups})
    return archive, manifest


def _promote(folder: Path, config: ClusterConfig, *, plain: bool) -> Promoted:
    """Bring the standby to the last moment that the archive has."""
    from engine.service.restore import promote as promote_groups
    from engine.service.restore import sound_first
    from engine.storage.archive.tail import read_tails, with_tails

    (archive, manifest), layout = _archive_of(folder, config), _layout_of(config)
    tails = read_tails(archive, manifest)
    whole = with_tails(manifest, tails)
    until_ns = whole.whole_at(whole.last_ns)
    ordered, stands = sound_first(manifest, layout)
    begun = _begun(folder, until_ns, stands)
    secure = _was_secure(archive, config, stands)
    text = _text_of_its_own(folder / FILE_NAME, config, begun.cluster_id, secure=secure and not plain)
    beyond = bool(tails)
    promote_groups(archive, manifest, begun.until_ns, begun.cluster_id, ordered, stands, _tell, tails, beyond=beyond)
    _end(folder, text)
    return Promoted(begun.until_ns, beyond, secure)


def _promote_alone(folder: Path, config: ClusterConfig, *, plain: bool) -> Promoted:
    """Bring it to the last moment that it has by itself."""
    from engine.service.restore import promote as promote_groups
    from engine.service.restore import sound_first
    from engine.storage.archive.manifest import ArchivedGroup, Manifest

    manifest = Manifest(config.cluster_id, tuple(ArchivedGroup(one.group) for one in config.groups))
    layout, stands = sound_first(manifest, _layout_of(config), furthest=True)
    begun = _begun(folder, max(one.time_ns for one in stands.values()), stands)
    secure = _was_secure(None, config, stands)
    text = _text_of_its_own(folder / FILE_NAME, config, begun.cluster_id, secure=secure and not plain)
    promote_groups(None, manifest, begun.until_ns, begun.cluster_id, layout, stands, _tell, {})
    _end(folder, text)
    return Promoted(begun.until_ns, False, secure)


def _was_secure(archive: Path | None, config: ClusterConfig, stands: Mapping[int, "Standing"]) -> bool:
    """Whether the other cluster was, by anything that is known of it."""
    has_section = isinstance(config.security, SecurityConfig)
    return has_section or any(was_secure(archive, one.settings) for one in stands.values())


def _layout_of(config: ClusterConfig) -> dict[int, dict[str, Path]]:
    return {one.group: {each.id: Path(each.folder) for each in one.replicas} for one in config.groups}


def _end(folder: Path, text: str) -> None:
    """The stores are the new cluster's: let its file say so."""
    write_durably(folder / FILE_NAME, text.encode())
    (folder / PROMOTING_FILE).unlink()


def _begun(folder: Path, until_ns: int, stands: Mapping[int, "Standing"]) -> Begun:
    """Note that a promotion begins, or go on with one that was interrupted: once a group is the new cluster's, for the
    same moment. Until then the standby may have followed on meanwhile, and has more than was there at that one."""
    path, cluster_id = folder / PROMOTING_FILE, secrets.token_hex(16)
    if path.exists():
        before = msgspec.json.decode(path.read_bytes(), type=Begun)
        if any(one.settings.cluster_id == before.cluster_id for one in stands.values()):
            return before
        cluster_id = before.cluster_id
    else:
        _require_newest(all(one.time_ns <= until_ns for one in stands.values()))
    begun = Begun(cluster_id, until_ns)
    write_durably(path, msgspec.json.encode(begun))
    return begun


def _require_newest(is_newest: bool) -> None:
    """Refuse an archive that has less than the standby, whose groups need not be at one moment: it could not bring them
    there."""
    words = "the archive ends before what this standby has: bring its newest copy back, then start this again"
    require(is_newest, ExitCode.REFUSED, words)


def _text_of_its_own(path: Path, config: ClusterConfig, cluster_id: str, *, secure: bool) -> str:
    """Return the text of cluster.yml with another id, and without the archive; all else stays as somebody wrote it, but
    that it gets a section `security` where it lacks one and is to be `secure`."""
    text = re.sub(r"^cluster_id:.*$", f"cluster_id: {json.dumps(cluster_id)}", path.read_text(), flags=re.MULTILINE)
    text = re.sub(r"^(#.*`posting-engine promote`.*\n)?standby:.*\n?", "", text, flags=re.MULTILINE)
    wanted = msgspec.structs.replace(config, cluster_id=cluster_id, standby=None)
    if parse_config(text.encode(), folder=folder_of(path), name=str(path)) != wanted:
        words = f"{path} cannot be changed by itself: write `cluster_id` and `standby` on lines of their own"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{words}, then start this again")
    return with_section(text) if secure and not isinstance(config.security, SecurityConfig) else text


def _stop(logs: Path, within_s: float) -> None:
    """Stop the standby if it runs here."""
    process, deadline_s = supervisor_of(logs), time.monotonic() + within_s
    if process is not None:
        say("The standby is being stopped.")
        with contextlib.suppress(ProcessLookupError):  # it has just ended
            os.kill(process, signal.SIGTERM)
    while supervisor_of(logs) == process is not None and time.monotonic() < deadline_s:
        time.sleep(LOOK_S)
