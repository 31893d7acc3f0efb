"""Every command that reads an archive, a store or a bucket ends with a message and an exit code if a read fails.

Each file is damaged, removed or made unreadable in turn. A command may succeed only if it does not need that file.
"""

import errno
import os
import random
import shutil
import sys
import time
from contextlib import closing
from pathlib import Path

import click
import msgspec
import pytest

from cli import main
from engine.exit_codes import ExitCode
from engine.formatting import format_timestamp
from engine.storage import bucket_retries
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.tail import write_tail
from operations.backups import primary_check
from operations.options.paths import FolderOrBucket
from postingengine import Account, Client, id_of_name
from tests.support.ports import free_address
from tests.support.processes.cluster import Cluster, run
from tests.support.servers.memory_bucket import BUCKET, DROPPED, memory_bucket
from tests.support.servers.s3_server import CREDENTIALS
from tests.support.storage.cold_history import WAIT_S_MAX, enable_cold_history

pytestmark = pytest.mark.long

ARCHIVE_COMMANDS = {
    "verify": "verify {archive}",
    "restore": "restore {archive} --to {work}/new --replicas 1",
    "restore --at": "restore {archive} --to {work}/new --replicas 1 --at {at}",
    "standby": "standby {archive} --to {work}/new --replicas 1",
    "promote": "promote --folder {work}/standby",
    "backup": "backup {archive} --check --server {router}",
    "repair-cold": "repair-cold {archive} --config {work}/cluster.yml",
}
STORE_COMMANDS = {
    "verify": "verify {work}/group-0/a --config {work}/cluster.yml",
    "shrink": "shrink {work}/group-0/a",
    "replace": "replace --config {work}/three.yml --replica a",
    "promote": "promote --folder {work}/standby --without-archive --yes",
}
DAMAGE = ("flipped start", "flipped", "truncated", "emptied", "removed")
FOLDER_FAULTS = (*DAMAGE, "failed read", "failed stat")
BUCKET_FAULTS = {
    (503, "SlowDown"): ExitCode.UNREACHABLE,
    DROPPED: ExitCode.UNREACHABLE,
    (400, "ExpiredToken"): ExitCode.CONFIG_INVALID,
    (403, "InvalidObjectState"): ExitCode.CONFIG_INVALID,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Yield a running cluster with cold history. Its folder `copies` has archives, a standby and a data folder."""
    with closing(Cluster(tmp_path_factory.mktemp("cluster"), replicas=1)) as cluster:
        enable_cold_history(cluster, move_rows_min=20)
        (copies := cluster.folder / "copies").mkdir()
        cluster.start("a", "router")
        with Client(cluster.router, timeout_s=WAIT_S_MAX) as client:
            bank, shop, ledger = id_of_name("bank"), id_of_name("shop"), next(iter(client.ledgers().values())).code
            client.create_accounts([Account(bank, ledger), Account(shop, ledger)]).results()
            deadline_s = time.monotonic() + WAIT_S_MAX
            while not (copies / "referring/cold-history.yml").exists():
                assert time.monotonic() < deadline_s
                for amount in range(1, 26):
                    client.post(bank, shop, amount, ledger=ledger, description="rent")
                shutil.rmtree(copies / "referring", ignore_errors=True)
                require_success(f"backup {copies}/referring --refer-to-cold --server {cluster.router}")
        require_success(f"backup {copies}/complete --server {cluster.router}")
        require_success(f"standby {copies}/complete --to {copies}/standby --replicas 1")
        require_success(f"backup {copies}/complete --server {cluster.router}")
        write_tail(copies / "referring", read_manifest(copies / "referring").groups[0], [])
        cluster.stop("a")
        for name in ("group-0", "cold"):
            shutil.copytree(cluster.folder / name, copies / name)
        cluster.start("a")
        cluster.leader()
        yield cluster


def require_success(command):
    result = run(*command.split())
    assert result.returncode == 0, result.stderr


@pytest.fixture
def bucket(monkeypatch):
    for variable in [variable for variable in os.environ if variable.startswith("AWS_")]:
        monkeypatch.delenv(variable)
    for variable, value in CREDENTIALS.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.setattr(bucket_retries, "RETRY_S_MAX", 0.01)
    monkeypatch.setattr(bucket_retries, "PAUSE_S_MIN", 0.01)
    monkeypatch.setattr(primary_check, "ARCHIVE_IDLE_S", 0)
    with memory_bucket() as server:
        yield server


def edit_yaml(path, **changes):
    path.write_bytes(msgspec.yaml.encode(msgspec.yaml.decode(path.read_bytes()) | changes))


def list_files(folder):
    return sorted(path for path in folder.rglob("*") if path.is_file() and path.stat().st_size)


def damage_file(path, fault):
    data = bytearray(path.read_bytes())
    if fault == "removed":
        path.unlink()
    elif fault in ("truncated", "emptied"):
        path.write_bytes(data[: len(data) // 2 * (fault == "truncated")])
    elif fault in ("flipped", "flipped start"):
        used_bytes = len(data.rstrip(b"\0")) or len(data)
        data[random.Random(path.name).randrange(used_bytes) if fault == "flipped" else min(40, len(data) - 1)] ^= 0xFF
        path.write_bytes(data)


def fail_file(path, fault, patch):
    """Let the disk fail for one file. Like a real failed read, the error does not name the file."""
    method = {"failed read": "open", "failed stat": "stat"}[fault]
    original = getattr(Path, method)

    def call(self, *arguments, **options):
        if self == path:
            raise OSError(errno.EIO, os.strerror(errno.EIO), *[str(path)] * (method == "stat"))
        return original(self, *arguments, **options)

    patch.setattr(Path, method, call)


def run_here(command, patch, capsys):
    """Return a command's exit code and error output. An exception is what the command would print as a traceback."""
    patch.setattr(sys, "argv", ["posting-engine", *command.split()])
    try:
        return main._run_command(), capsys.readouterr().err
    except Exception as error:
        return None, f"Traceback: {error!r}"


def prepare_work(cluster, work, bucket, kind, place):
    """Copy the fixtures, and return the location of the archive of this kind."""
    shutil.rmtree(work, ignore_errors=True)
    for name in (kind, "cold", "standby"):
        shutil.copytree(cluster.folder / "copies" / name, work / name)
    shutil.copy(cluster.path, work)
    archive, cold = str(work / kind), {"location": str(work / "cold")}
    if place == "bucket":
        archive, cold = bucket.build_url(kind), {"location": f"s3://{BUCKET}/cold", "endpoint": bucket.endpoint}
    edit_yaml(work / "cluster.yml", cold_history=cold)
    edit_yaml(work / "standby/cluster.yml", standby=archive)
    if kind == "referring":
        edit_yaml(work / kind / "cold-history.yml", **cold)
    return archive


def is_needed(command, name, fault):
    """Return whether a command must fail without a file of an archive."""
    if name.startswith("cold/") or name.endswith("cold-history.yml"):
        return command in ("verify", "restore", "restore --at", "standby")
    if name.endswith("tail"):  # Only a group without a leader has this file.
        return fault != "removed" and command in ("verify", "restore")
    if name.endswith("keys"):
        return command == "verify"
    return name.endswith("archive.json") or command in ("verify", "restore", "backup")


def list_right_codes(name, fault):
    if fault in BUCKET_FAULTS:
        return {ExitCode.UNREACHABLE if name.startswith("cold/") else BUCKET_FAULTS[fault]}
    if name.endswith("cold-history.yml"):  # An operator edits this file, so a damaged location can still be valid.
        return {ExitCode.CONFIG_INVALID, ExitCode.UNREACHABLE, ExitCode.DATA_DAMAGED}
    if name.endswith("archive.json") and fault == "removed":
        return {ExitCode.DATA_MISSING, ExitCode.REFUSED}
    if fault in DAMAGE:
        return {ExitCode.DATA_DAMAGED}
    return {ExitCode.UNREACHABLE} if name.startswith("cold/") else {ExitCode.DATA_DAMAGED, ExitCode.FAILED}


def test_every_command_that_takes_an_archive_is_covered():
    commands = {
        name: main.posting_engine.get_command(click.Context(main.posting_engine), name) for name in main.COMMANDS
    }
    readers = {
        name for name, command in commands.items() if any(type(p.type) is FolderOrBucket for p in command.params)
    }
    assert readers and readers <= ARCHIVE_COMMANDS.keys()


@pytest.mark.parametrize("place", ["folder", "bucket"])
@pytest.mark.parametrize(
    ("command", "kind"),
    [(command, "complete") for command in ARCHIVE_COMMANDS]
    + [(command, "referring") for command in ("verify", "restore", "standby", "backup")],
)
def test_command_reports_each_failed_read_of_an_archive(cluster, bucket, tmp_path, capsys, command, kind, place):
    work, copies, problems = tmp_path / "work", cluster.folder / "copies", []
    at = format_timestamp(read_manifest(copies / kind).last_ns)
    names = [str(path.relative_to(copies)) for path in list_files(copies / kind)]
    if kind == "referring":
        listed = (copies / kind / "group-0/cold-objects").read_bytes()
        objects = [path for path in list_files(copies / "cold") if path.name.encode() in listed]
        names.append(str(objects[0].relative_to(copies)))
    faults = FOLDER_FAULTS if place == "folder" else (*DAMAGE, *BUCKET_FAULTS)
    for name, fault in [("", None), *((name, fault) for name in names for fault in faults)]:
        archive = prepare_work(cluster, work, bucket, kind, place)
        with pytest.MonkeyPatch.context() as patch:
            if fault in DAMAGE:
                damage_file(work / name, fault)
            elif fault in FOLDER_FAULTS:
                fail_file(work / name, fault, patch)
            if place == "bucket":
                bucket.objects = {
                    str(path.relative_to(work)): path.read_bytes() for path in work.glob("[cr]*/**/*") if path.is_file()
                }
                failures = {name: fault} if fault in BUCKET_FAULTS else {}
                bucket.fail_before = lambda request, failures=failures: failures.get(request.key)
            line = ARCHIVE_COMMANDS[command].format(archive=archive, work=work, router=cluster.router, at=at)
            code, errors = run_here(line, patch, capsys)
        message = errors.partition("posting-engine: ")[2]
        if fault is None:
            assert code == ExitCode.OK, errors
        elif code == ExitCode.OK:
            is_harmless = fault == "failed stat" or (name.endswith(".yml") and fault in ("flipped", "flipped start"))
            if is_needed(command, name, fault) and not is_harmless:
                problems.append(f"{name}, {fault}: no failure")
        else:
            is_named = Path(name).name in message or name.endswith(".yml") or (fault == "removed" and kind in message)
            if code not in list_right_codes(name, fault) or not is_named or (work / "new").exists():
                problems.append(f"{name}, {fault}: {code!r} {errors[-400:]}")
    assert not problems, "\n".join(problems)


@pytest.mark.full_run
@pytest.mark.parametrize("command", [*STORE_COMMANDS, "node"])
def test_command_reports_each_failed_read_of_a_data_folder(cluster, tmp_path, command):
    """The commands run as processes, because LMDB ends a process with a signal if its mapped file is damaged."""
    work, copies, problems = tmp_path / "work", cluster.folder / "copies", []
    folder = "standby/group-0/a" if command == "promote" else "group-0/a"
    names = [path.relative_to(copies) for path in list_files(copies / folder)]
    for name, fault in ((name, fault) for name in names for fault in (*DAMAGE, "folder", "loop")):
        prepare_work(cluster, work, None, "group-0", "folder")
        addresses = [{key: free_address() for key in ("grpc", "link", "peer")} for _ in "abc"]
        replicas = [{"id": id, "folder": f"group-0/{id}"} | ports for id, ports in zip("abc", addresses, strict=True)]
        edit_yaml(shutil.copy(work / "cluster.yml", work / "three.yml"), groups=[{"group": 0, "replicas": replicas}])
        edit_yaml(work / "cluster.yml", groups=[{"group": 0, "replicas": replicas[:1]}])
        damage_file(work / name, fault if fault in DAMAGE else "removed")
        if fault == "folder":  # Opening it fails.
            (work / name).mkdir()
        elif fault == "loop":  # Even examining it fails.
            (work / name).symlink_to(name.name)
        if command == "node":
            with closing(Cluster.of(work)) as damaged:
                damaged.start("a")
                damaged.until_serving("a")
                code, errors = damaged.running["a"].poll() or 0, damaged.output("a")
        else:
            result = run(*STORE_COMMANDS[command].format(work=work).split())
            code, errors = result.returncode, result.stderr
        if code < 0 or "Traceback" in errors or (code and not errors.strip()):
            problems.append(f"{name}, {fault}: {code} {errors[-500:]}")
    assert names and not problems, "\n".join(problems)
