"""Tests that an archive in a bucket stays whole under failed requests and concurrent backups."""

import asyncio
import os
import threading
from contextlib import suppress
from itertools import count

import pytest

from engine.config import ColdHistoryConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage import bucket_retries
from engine.storage.archive import bucket_target
from engine.storage.archive.bucket_paths import BucketFailed
from engine.storage.archive.manifest import is_archive, is_secure, list_archives, newest_archive, read_manifest
from engine.storage.archive.paths import parse_archive_path
from engine.storage.archive.reader import ArchivedJournalReader
from engine.storage.archive.tail import read_tail
from engine.storage.archive.writer import open_archive
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.journal.block_span import scan_blocks
from operations.backups.rotation import choose_archive, remove_expired_archives
from tests.support.security.private_authority import create_server_context
from tests.support.servers.memory_bucket import DROPPED, memory_bucket
from tests.support.servers.s3_server import CREDENTIALS
from tests.support.storage.archives import CLUSTER, back_up, read_blocks
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened

DAY_NS = 86_400 * 10**9


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    with opened(tmp_path_factory.mktemp("machine"), ROOMY) as machine:
        apply_all(machine, make_records(3, 40))
        back_up(path := tmp_path_factory.mktemp("archive"), {0: machine})
    return path


@pytest.fixture(scope="module")
def blocks(folder):
    return read_all(folder)


@pytest.fixture
def bucket(monkeypatch):
    for variable in [variable for variable in os.environ if variable.startswith("AWS_")]:
        monkeypatch.delenv(variable)
    for variable, value in CREDENTIALS.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.setattr(bucket_retries, "PAUSE_S_MIN", 0.001)
    monkeypatch.setattr(bucket_retries, "PAUSE_S_MAX", 0.001)
    with memory_bucket() as server:
        yield server


@pytest.fixture
def archive(bucket):
    return parse_archive_path(bucket.build_url("archive"))


def read_all(archive):
    return [data for group in read_manifest(archive).groups for _, data in read_blocks(archive, group)]


def add_blocks(writer, blocks):
    """Add the blocks that an open archive does not have yet."""
    group_writer = writer.group_writer(0)
    group_writer.add_span(scan_blocks(b"".join(blocks)).after(group_writer.cursor.log_index))


def extend(archive, blocks):
    with open_archive(archive, CLUSTER, 20_000) as writer:
        add_blocks(writer, blocks)
        return writer.commit()


def test_repeated_backups_extend_a_small_file_and_leave_an_archive_that_works_as_a_folder(
    bucket, archive, blocks, tmp_path
):
    for end in (1, 2, 3):
        assert len(extend(archive, blocks[:end]).groups[0].parts) == 1
    assert len(extend(archive, blocks).groups[0].parts) > 1
    assert read_all(archive) == blocks
    for name, data in bucket.objects.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(data)
    assert read_all(tmp_path / "archive") == blocks


def test_uploaded_copy_of_a_folder_is_read_from_any_block(bucket, archive, folder, blocks):
    files = (path for path in folder.rglob("*") if path.is_file())
    bucket.objects = {f"archive/{path.relative_to(folder)}": path.read_bytes() for path in files}
    (group,) = read_manifest(archive).groups
    for first in range(0, len(blocks), 7):
        reader = ArchivedJournalReader(archive, 0, scan_blocks(blocks[first]).log_indexes.item(0))
        spans = iter(lambda reader=reader: reader.next_span(group, 1 << 62), None)
        assert b"".join(span.data for span in spans) == b"".join(blocks[first + 1 :])


def test_continuous_backup_does_not_upload_a_finished_file_again(bucket, archive, blocks, monkeypatch):
    monkeypatch.setattr(bucket_target, "FILE_BYTES_MIN", 1)
    with open_archive(archive, CLUSTER) as writer:
        for end in range(1, 11):
            add_blocks(writer, blocks[: 4 * end])
            parts = writer.commit().groups[0].parts
    assert len(parts) == 10
    assert read_all(archive) == blocks[:40]


@pytest.mark.parametrize("applies_failed_write", [False, True])
def test_failure_of_any_write_leaves_a_whole_archive_that_the_backup_continues(
    bucket, archive, blocks, applies_failed_write
):
    extend(archive, blocks[:2])
    start, bucket.applies_failed_write = dict(bucket.objects), applies_failed_write
    for writes_left in count():
        bucket.objects = dict(start)
        with open_archive(archive, CLUSTER, 20_000) as writer:
            bucket.writes_left = writes_left
            with suppress(BucketFailed):
                add_blocks(writer, blocks[:20])
                writer.commit()
            if bucket.writes_left >= 0:
                break
            bucket.writes_left = None
            assert read_all(archive) in (blocks[:2], blocks[:20])
            writer.reload()
            add_blocks(writer, blocks[:25])
            (group,) = writer.commit().groups
        assert read_all(archive) == blocks[:25]
        assert len(bucket.objects) == 1 + len(group.parts), "the files of the failed attempt are deleted"
    assert writes_left > 2


@pytest.mark.parametrize("has_uploaded_before", [False, True])
def test_backup_that_another_has_overtaken_changes_nothing(archive, blocks, has_uploaded_before):
    extend(archive, blocks[:1])
    with open_archive(archive, CLUSTER) as slow:
        add_blocks(slow, blocks[:2])
        if has_uploaded_before:
            slow.group_writer(0).sync()
        extend(archive, blocks[:4])
        add_blocks(slow, blocks[:3])
        with pytest.raises(BucketFailed, match="another backup has changed") as failure:
            slow.commit()
    assert failure.value.code is ExitCode.FOLDER_IN_USE
    assert read_all(archive) == blocks[:4]


def test_backup_does_not_shorten_a_file_that_another_has_extended_since_the_manifest_was_read(archive, blocks):
    extend(archive, blocks[:1])
    with open_archive(archive, CLUSTER) as slow:
        extend(archive, blocks[:4])
        add_blocks(slow, blocks[:2])
        with pytest.raises(BucketFailed):
            slow.commit()
    assert read_all(archive) == blocks[:4]


@pytest.mark.parametrize("has_quotes", [True, False])
@pytest.mark.parametrize(
    ("stage", "failure"),
    [
        ("fail_before", (503, "SlowDown")),
        ("fail_before", (409, "ConditionalRequestConflict")),
        ("fail_before", (400, "RequestTimeout")),
        ("fail_after", (500, "InternalError")),
        ("fail_after", DROPPED),
    ],
    ids=str,
)
def test_backup_succeeds_although_most_requests_fail(bucket, archive, blocks, stage, failure, has_quotes):
    numbers = count(1)
    setattr(bucket, stage, lambda _: next(numbers) % 5 and failure)
    bucket.format_condition = lambda etag: etag if has_quotes else etag.strip('"')
    for end in (1, 2, len(blocks)):
        extend(archive, blocks[:end])
    assert read_all(archive) == blocks


def test_outage_is_reported_while_it_lasts_and_ends_as_unreachable(bucket, archive, monkeypatch, caplog):
    monkeypatch.setattr(bucket_retries, "FIRST_REPORT_S", 0)
    monkeypatch.setattr(bucket_retries, "FIRST_CONTACT_S_MAX", 0)
    failures = [(503, "SlowDown")] * 30
    bucket.fail_before = lambda _: failures and failures.pop()
    assert not is_archive(archive)
    assert "SlowDown" in caplog.text and "retrying" in caplog.text
    bucket.fail_before = lambda _: (503, "SlowDown")
    with bucket_retries.limit_retries(0.01), pytest.raises(BucketFailed, match="SlowDown") as failure:
        is_archive(archive)
    assert failure.value.code is ExitCode.UNREACHABLE


def test_server_that_has_never_responded_is_given_up_early(bucket, archive, monkeypatch):
    monkeypatch.setattr(bucket_retries, "FIRST_CONTACT_S_MAX", 0)
    failures = [DROPPED] * 2
    bucket.fail_before = lambda _: failures and failures.pop()
    with pytest.raises(BucketFailed, match="check the server and its URL"):
        is_archive(archive)


async def test_retries_end_with_the_task_that_waits_for_them(bucket, archive):
    has_failed = threading.Event()
    bucket.fail_before = lambda _: has_failed.set() or (503, "SlowDown")
    with bucket_retries.limit_retries():
        request = asyncio.ensure_future(asyncio.to_thread(is_archive, archive))
        await asyncio.to_thread(has_failed.wait, 60)
    with pytest.raises(BucketFailed):
        await asyncio.wait_for(request, 60)


@pytest.mark.parametrize("is_admitted", [True, False])
def test_server_without_conditional_writes_is_named_as_the_cause(bucket, archive, blocks, is_admitted):
    bucket.format_condition = lambda _: "none"
    bucket.fail_before = lambda request: is_admitted and request.headers["if-match"] and (501, "NotImplemented")
    with pytest.raises(BucketFailed, match="If-Match") as failure:
        extend(archive, blocks)
    assert failure.value.code is ExitCode.CONFIG_INVALID


def test_backup_that_finds_its_manifest_stored_by_another_keeps_that_backups_files(bucket, archive, blocks):
    manifest = extend(archive, blocks[:2]).__replace__(cluster_id="1" * 32)
    bucket.objects[unlisted := "archive/group-0/blocks-000002-other"] = b"1"
    slow, fast = bucket_target.BucketTarget(archive), bucket_target.BucketTarget(archive)
    for target in (slow, fast):
        target.read_manifest()
    fast.write_manifest(manifest)
    slow.write_manifest(manifest)
    assert unlisted in bucket.objects


def test_folders_that_a_console_has_created_count_as_empty(bucket, archive, blocks):
    bucket.objects = dict.fromkeys(("archive/", "archive/group-0/"), b"")
    extend(archive, blocks)
    assert read_all(archive) == blocks


def test_private_authority_is_trusted_only_if_it_is_named(bucket, blocks, tmp_path, monkeypatch):
    context, authority = create_server_context(tmp_path)
    with memory_bucket(context) as server:
        with pytest.raises(BucketFailed, match=r"certificate .*UnknownIssuer.*AWS_CA_BUNDLE"):
            is_archive(parse_archive_path(server.build_url("archive")))
        monkeypatch.setenv("AWS_CA_BUNDLE", str(authority))
        assert extend(parse_archive_path(server.build_url("archive")), blocks[:1]).groups
        authority.write_text("no certificate")
        for path in (authority, tmp_path / "missing"):
            monkeypatch.setenv("AWS_CA_BUNDLE", str(path))
            with pytest.raises(EngineStopped, match="AWS_CA_BUNDLE names"):
                parse_archive_path(server.build_url("archive"))


def test_command_outlasts_the_throttling_of_cold_storage_and_a_replica_does_not(bucket):
    config, failures = ColdHistoryConfig("s3://ledger", bucket.endpoint, read_timeout_ms=1), [(503, "SlowDown")] * 30
    bucket.objects["object"], bucket.fail_before = b"data", lambda _: failures and failures.pop()
    with pytest.raises(ColdStorageFailed, match="SlowDown"):
        ColdStorage(config).read_object("object", 4)
    assert ColdStorage(config, outlasts_outages=True).read_object("object", 4) == b"data"


def test_tail_and_the_mark_of_tls_are_stored(archive, blocks):
    with open_archive(archive, CLUSTER, secure=True) as writer:
        add_blocks(writer, blocks[:2])
        assert read_tail(archive, writer.commit({0: []}).groups[0]) == ()
        assert read_tail(archive, writer.commit().groups[0]) is None
    assert is_secure(archive)


def test_denied_access_is_reported_as_neither_damage_nor_a_missing_archive(bucket, archive, blocks):
    (group,) = extend(archive, blocks).groups
    bucket.writes_left = -1
    for read in (lambda: is_archive(archive), lambda: list(read_blocks(archive, group))):
        with pytest.raises(EngineStopped, match="AccessDenied") as failure:
            read()
        assert failure.value.code is ExitCode.CONFIG_INVALID


def test_missing_block_file_is_damage(bucket, archive, blocks):
    extend(archive, blocks)
    del bucket.objects[max(bucket.objects)]
    for use in (read_all, lambda archive: extend(archive, blocks)):
        with pytest.raises(EngineStopped) as failure:
            use(archive)
        assert failure.value.code is ExitCode.DATA_DAMAGED


def test_prefix_with_other_objects_is_refused(bucket, archive, blocks):
    bucket.objects = {"archive/report.pdf": b"1"}
    with pytest.raises(EngineStopped, match="holds other objects"):
        extend(archive, blocks)
    assert len(bucket.objects) == 1


def test_rotation_deletes_only_the_expired_archive(bucket, archive, blocks):
    now_ns = extend(old := choose_archive(archive, DAY_NS, 0), blocks[:2]).last_ns + 2 * DAY_NS
    extend(new := choose_archive(archive, DAY_NS, now_ns), blocks[:3])
    assert ([*list_archives(archive)], newest_archive(archive)) == ([old, new], new)
    assert remove_expired_archives(archive, DAY_NS, now_ns) == [old]
    assert {name.split("/")[1] for name in bucket.objects} == {new.name}


def test_resolved_url_does_not_depend_on_the_environment(bucket, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    url = str(parse_archive_path("s3://ledger/archive/").resolve())
    assert url == "s3://ledger/archive?endpoint=http://127.0.0.1:9&region=eu-west-1"
    monkeypatch.setenv("AWS_REGION", "us-east-2")
    assert str(parse_archive_path(url).resolve()) == url


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("s3://ledger/archive", "needs the server's URL"),
        ("s3://me:hunter2@ledger/archive", "credentials belong in the environment"),
        ("s3://ledger/archive?secret=hunter2", "only the options endpoint and region"),
        ("s3://ledger/../other?endpoint=http://127.0.0.1:9", "must be s3://BUCKET/PREFIX"),
        ("s3://ledger/archive?endpoint=127.0.0.1", "endpoint must be"),
    ],
)
def test_invalid_url_is_refused_without_repeating_a_secret(bucket, url, problem):
    with pytest.raises(EngineStopped, match=problem) as failure:
        parse_archive_path(url)
    assert "hunter2" not in str(failure.value)
