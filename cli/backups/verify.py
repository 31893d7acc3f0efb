"""`posting-engine verify`: check a stopped replica's data folder, offline, from its first record."""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

import click

from apps.common.output import json_option, print_json
from cli.cluster.kernels import compile_in_sight
from engine.exit_codes import EngineStopped, ExitCode, require

if TYPE_CHECKING:
    from engine.storage.verify.report import Noted, Report


# Looking into a data folder that cannot be written, such as a backup, though it is locked by a file to write to.

LOCK_FILE: Final = "lock"


@contextlib.contextmanager
def lockable(folder: Path) -> Iterator[Path]:
    """Give a folder that can be locked: this one, or links to all that it holds.

    Raises `EngineStopped` where another process has it open. Failures name the folder itself.
    """
    if not folder.is_dir() or _is_writable(folder):
        yield folder
        return
    with TemporaryDirectory(prefix="posting-engine-") as links, _held(folder):
        for one in folder.iterdir():
            if one.name != LOCK_FILE:
                (Path(links) / one.name).symlink_to(one.resolve())
        try:
            yield Path(links)
        except EngineStopped as stopped:
            raise EngineStopped(stopped.code, str(stopped).replace(links, str(folder))) from stopped


def _is_writable(folder: Path) -> bool:
    lock = folder / LOCK_FILE
    return os.access(lock if lock.exists() else folder, os.W_OK, effective_ids=os.access in os.supports_effective_ids)


@contextlib.contextmanager
def _held(folder: Path) -> Iterator[None]:
    """Hold the folder's own lock, which asks for no more than to read it, as long as there is one."""
    with contextlib.ExitStack() as held:
        if (folder / LOCK_FILE).exists():
            file = held.enter_context((folder / LOCK_FILE).open("rb"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                words = f"another process has {folder} open: stop it, or use another folder"
                raise EngineStopped(ExitCode.FOLDER_IN_USE, words) from error
        yield


HASH_DIGITS: Final = 64


@click.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--head",
    metavar="LOG_INDEX:HASH",
    help="A state hash noted earlier, as `audit` shows it: the journal must still contain it.",
)
@click.option(
    "--outcomes/--no-outcomes",
    default=True,
    help="Judge every outcome again by the plain rules: about 50 µs and 2 KB of memory a transfer.",
)
@json_option
def verify(folder: Path, head: str | None, outcomes: bool, as_json: bool) -> None:
    """Check a replica's data folder: hashes, every outcome, every balance, every index, every record of its log.

    FOLDER is the one that cluster.yml names for the replica, which no process may have open, or a copy of it, which may
    be read-only; or an archive that `backup` made. Nothing is changed. Ends with DATA_DAMAGED for bytes that are not
    what they were, with CHECK_FAILED for anything that does not follow from the journal.
    """
    noted = _noted(head) if head else None
    compile_in_sight()
    # Imported here: `--help` must not wait for the compiled kernels.
    from engine.replication.inspection import inspect_log
    from engine.service.group_log import LOG_FOLDER
    from engine.storage.archive.manifest import (
        is_archive,
        newest_archive,
    )
    from engine.storage.folder import STANDBY_FILE
    from engine.storage.verify.verify import verify as verify_folder

    folder = newest_archive(folder)
    if is_archive(folder):
        if noted is not None:
            words = "an archive has several groups: `restore` it, and give --head with the folder of one replica"
            raise click.BadParameter(words)
        _verify_archive(folder, outcomes, as_json)
        return
    with lockable(folder) as opened:
        report = verify_folder(opened, noted=noted, outcomes=outcomes)
        has_log = not (opened / STANDBY_FILE).exists()
        log = inspect_log(opened / LOG_FOLDER, report.own_log_index) if has_log else None
    if as_json:
        print_json(_json(report) | {"log": None if log is None else log._asdict()})
        return
    click.echo(report.sentence())
    if log is None:
        click.echo("it is a standby's, which has no log")
    else:
        click.echo(f"the log's records {log.first_index} to {log.last_index} are sound, up to term {log.term}")


def _verify_archive(archive: Path, outcomes: bool, as_json: bool) -> None:
    from engine.storage.archive.verify import verify_archive

    reports = verify_archive(archive, outcomes=outcomes)
    require(bool(reports), ExitCode.DATA_MISSING, f"{archive} is empty: its first backup did not end, run it again")
    if as_json:
        print_json([one._asdict() for one in reports])
        return
    for one in reports:
        click.echo(one.sentence())


def _noted(text: str) -> "Noted":
    from engine.storage.verify.report import Noted

    index, _, digest = text.partition(":")
    try:
        value = bytes.fromhex(digest)
    except ValueError:
        value = b""
    if not index.isdecimal() or len(value) * 2 != HASH_DIGITS:
        raise click.BadParameter(f"{text!r} is not a log index, a colon and {HASH_DIGITS} hexadecimal digits")
    return Noted(int(index), value)


def _json(report: "Report") -> dict[str, object]:
    return {
        "log_index": report.head.log_index,
        "next_position": report.head.next_position,
        "hash": report.head.hash.hex(),
        "blocks": report.blocks,
        "accounts": report.accounts,
        "open_reservations": report.open_reservations,
        "outcomes_judged": report.outcomes_judged,
        "checkpoint_position": report.checkpoint_position,
        "id_runs_position": report.id_runs_position,
        "views_position": report.views_position,
        "elapsed_s": round(report.elapsed_s, 3),
        "ledgers": [one._asdict() for one in report.ledgers],
    }
