"""Modifies a store on disk to simulate corruption or tampering, for tests of `verify`."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import lmdb

from engine.storage.journal.block import HASH_BYTES, HASH_OFFSET, compute_block_hash, decode_header
from engine.storage.journal.compact_block import is_compact
from engine.storage.journal.journal import DATABASE, Journal
from engine.storage.journal.packs import is_pack
from engine.storage.journal.saved_blocks import KEY
from tests.support.storage.journal_scans import read_stored_blocks


@contextmanager
def database(folder: Path, name: bytes, environment: str = "store") -> Iterator[lmdb.Cursor]:
    """Yield a writable cursor on one LMDB database. The journal's values are first expanded to full blocks."""
    with lmdb.open(str(folder / environment), max_dbs=16, map_size=1 << 30) as opened_environment:
        if name == DATABASE:
            _expand_compact_blocks(opened_environment, folder)
        with opened_environment.begin(write=True) as transaction:
            yield transaction.cursor(db=opened_environment.open_db(name, txn=transaction))


def _expand_compact_blocks(environment: lmdb.Environment, folder: Path) -> None:
    journal_database = environment.open_db(DATABASE)
    with environment.begin(db=journal_database) as transaction:
        if not any(is_compact(value) or is_pack(value) for _, value in transaction.cursor()):
            return
    raw_blocks = read_stored_blocks(Journal(environment, folder))
    blocks = [(KEY.pack(*key), bytes(data)) for key, data in raw_blocks]
    with environment.begin(db=journal_database, write=True) as transaction:
        transaction.cursor().putmulti(blocks)


def rewrite(folder: Path, change: Callable[[bytearray], None], blocks_from_end: int = 3) -> int:
    """Alter one journal block and recompute the hash chain from there on, as someone hiding a change would."""
    with database(folder, b"journal") as cursor:
        cursor.last()
        for _ in range(blocks_from_end):
            cursor.prev()
        position = decode_header(bytes(cursor.value())).first_position
        data = bytearray(cursor.value())
        change(data)
        while True:
            digest = compute_block_hash(bytes(data))
            data[HASH_OFFSET : HASH_OFFSET + HASH_BYTES] = digest
            cursor.put(cursor.key(), bytes(data))
            if not cursor.next():
                break
            data = bytearray(cursor.value())
            data[HASH_OFFSET - HASH_BYTES : HASH_OFFSET] = digest
    with database(folder, b"state") as cursor:
        assert cursor.set_key(b"head")
        raw = bytearray(cursor.value())
        raw[-HASH_BYTES:] = digest
        cursor.put(b"head", bytes(raw))
    shutil.rmtree(folder / "views", ignore_errors=True)
    return position
