"""Tests the stored size of id checks."""

from pathlib import Path

import numpy as np

from engine.storage.cold.catalog import BlockDrop
from engine.storage.cold.id_checks import IdChecks
from engine.storage.cold.records import Boundary
from engine.storage.environment import write_transaction
from engine.storage.store import Store

GAPS = 400


def test_checksums_of_archived_ids_reuse_single_free_lmdb_pages_instead_of_growing_the_file(tmp_path: Path) -> None:
    with Store(tmp_path) as store:
        with write_transaction(store.environment, store.folder) as transaction:
            for number in range(2 * GAPS):
                transaction.put(b"%04d" % number, bytes(4000), db=store.state)
        with write_transaction(store.environment, store.folder) as transaction:
            for number in range(0, 2 * GAPS, 2):
                transaction.delete(b"%04d" % number, db=store.state)
        store.append_spans([])  # LMDB reuses pages two commits after they were freed.
        last_page, checks = store.environment.info()["last_pgno"], np.arange(900 * GAPS, dtype=np.uint32)
        store.cold.schedule_drop(BlockDrop(Boundary(), Boundary(), b"", (), IdChecks(0, checks)))
        store.append_spans([])
        assert store.environment.info()["last_pgno"] == last_page
        assert store.cold.may_have_checks(checks.astype(np.uint64), checks).all()
        assert not store.cold.may_have_checks(checks.astype(np.uint64), ~checks).any()
