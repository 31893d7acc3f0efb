"""Builds key rings, and writes them to archives."""

from engine.storage.archive.keys import read_keys
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.writer import open_archive
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import KeyTree
from tests.support.storage.archives import CLUSTER


def erase(ring, rng, count):
    return ring.without([rng.randbytes(16) for _ in range(count)])


def build_ring(rng, count):
    return erase(KeyRing([KeyTree(rng.randbytes(8), KeyTree.generate().nodes)]), rng, count)


def store(writer, ring, *, allows_parts=True):
    writer.add_keys(ring, allows_parts=allows_parts)
    writer.group_writer(0)
    writer.commit()


def back_up(archive, ring, **options):
    with open_archive(archive, CLUSTER) as writer:
        store(writer, ring, **options)


def read(archive):
    return read_keys(archive, read_manifest(archive))
