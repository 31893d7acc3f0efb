"""Tests that an erasure changes only a small part of an archive's key ring, which stays whole under failures."""

import random
import shutil
from contextlib import suppress
from itertools import count

import numpy as np
import pytest

from engine.exit_codes import EngineStopped
from engine.storage.archive.bucket_paths import BucketFailed
from engine.storage.archive.paths import parse_archive_path
from engine.storage.archive.writer import open_archive
from engine.storage.erasure import key_parts
from engine.storage.erasure.key_file import RECOVERED_FILE, KeyFile
from engine.storage.erasure.key_ring import KEYS_FILE, KeyRing
from tests.support.servers.memory_bucket import memory_bucket
from tests.support.servers.s3_server import CREDENTIALS
from tests.support.storage.archives import CLUSTER
from tests.support.storage.key_archives import back_up, build_ring, erase, read, store

ITEMS_MAX = 256


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(key_parts, "PART_ITEMS_MAX", ITEMS_MAX)


@pytest.fixture
def bucket(monkeypatch):
    for variable, value in CREDENTIALS.items():
        monkeypatch.setenv(variable, value)
    with memory_bucket() as server:
        yield server


def require_only(ring, files):
    """Require that some files hold exactly the nodes of a ring, so that no destroyed key is left."""
    stored = [tree.nodes for data in files for tree in key_parts.decode_part(data).ring.trees.values()]
    assert sorted(np.concatenate(stored).view("V25").tolist()) == sorted(
        np.concatenate([tree.nodes for tree in ring.trees.values()]).view("V25").tolist()
    )


def list_key_files(bucket):
    return [data for name, data in bucket.objects.items() if name.startswith("archive/key")]


def test_a_running_backup_uploads_as_much_per_erasure_after_many_erasures_as_after_few(bucket):
    rng, archive = random.Random(1), parse_archive_path(bucket.build_url("archive"))
    ring = build_ring(rng, 200)
    with open_archive(archive, CLUSTER) as writer:
        store(writer, ring)
        for _ in range(10):
            bucket.uploaded_bytes = 0
            store(writer, ring := erase(ring, rng, 1))
            assert bucket.uploaded_bytes < 2 * 25 * ITEMS_MAX < len(ring.encoded) / 20
    assert read(archive).encoded == ring.encoded
    require_only(ring, list_key_files(bucket))


def test_a_folder_follows_new_trees_and_runs_of_erased_texts_and_restores_a_replicas_keys(tmp_path):
    rng, archive = random.Random(2), tmp_path / "archive"
    back_up(archive, ring := build_ring(rng, 20), allows_parts=False)
    assert (archive / KEYS_FILE).read_bytes() == ring.encoded, "the previous release can read the archive"
    with open_archive(archive, CLUSTER) as writer:
        for step in range(12):
            first, *others = ring.trees.values()
            leaves = np.arange(200 * step, 200 * step + 200, dtype=np.uint64)
            ring = erase(KeyRing([first.without(text_leaves=leaves), *others]), rng, step % 3)
            store(writer, ring := ring.merge(build_ring(rng, 9)) if step % 5 == 1 else ring)
            assert read(archive).encoded == ring.encoded
    require_only(ring, [path.read_bytes() for path in (archive / KEYS_FILE, *archive.glob("key-parts/*"))])
    (folder := tmp_path / "store").mkdir()
    shutil.copy(archive / KEYS_FILE, folder / RECOVERED_FILE)
    (key_file := KeyFile(folder)).repair()
    assert not key_file.ring.trees, "a ring without its parts is not taken"
    shutil.copytree(archive / "key-parts", folder / "key-parts")
    key_file.repair()
    assert (key_file.ring.encoded, [path.name for path in folder.iterdir()]) == (ring.encoded, [KEYS_FILE])


@pytest.mark.parametrize("applies_failed_write", [False, True])
def test_a_failure_of_any_write_loses_no_key_and_the_next_backup_leaves_no_destroyed_key(bucket, applies_failed_write):
    rng, archive = random.Random(3), parse_archive_path(bucket.build_url("archive"))
    back_up(archive, old := build_ring(rng, 5))
    new, start, bucket.applies_failed_write = erase(old, rng, 8), dict(bucket.objects), applies_failed_write
    newest = erase(new, rng, 1)
    for writes_left in count():
        bucket.objects, bucket.writes_left = dict(start), writes_left
        with suppress(BucketFailed):
            back_up(archive, new)
        if bucket.writes_left >= 0:
            break
        bucket.writes_left = None
        assert read(archive).merge(new).encoded == new.encoded
        back_up(archive, newest)
        require_only(newest, list_key_files(bucket))
    assert writes_left > 4


def test_a_backup_keeps_the_removals_of_another_that_has_divided_the_ring(bucket):
    rng, archive = random.Random(4), parse_archive_path(bucket.build_url("archive"))
    back_up(archive, ring := build_ring(rng, 5))
    with open_archive(archive, CLUSTER) as slow:
        back_up(archive, other := erase(ring, rng, 30))
        slow.add_keys(own := erase(ring, rng, 2), allows_parts=True)
    assert read(archive).encoded == own.merge(other).encoded
    require_only(own.merge(other), list_key_files(bucket))


@pytest.mark.parametrize("harm", [lambda path: path.unlink(), lambda path: path.write_bytes(path.read_bytes()[1:])])
def test_a_damaged_part_is_reported_until_the_next_backup(tmp_path, harm):
    back_up(tmp_path, ring := build_ring(random.Random(5), 20))
    harm(min(tmp_path.glob("key-parts/*")))
    with pytest.raises(EngineStopped, match="missing or damaged"):
        read(tmp_path)
    back_up(tmp_path, ring)
    assert read(tmp_path).encoded == ring.encoded
