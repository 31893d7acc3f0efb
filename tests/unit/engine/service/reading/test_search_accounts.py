"""Tests listing accounts while the apply thread adds accounts that are not yet in the journal."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from engine.core.formats.records import Words
from engine.service.reading import account_search
from postingengine.v1.finding_pb2 import ListAccountsRequest
from tests.support.storage.histories import History, apply_all, opened

ACCOUNTS = 12


def test_account_is_listed_only_after_it_is_in_the_journal(tmp_path: Path) -> None:
    settings, creation = History(1, ACCOUNTS).first_records()
    none: Any = None
    with opened(tmp_path / "data") as machine:
        replica: Any = SimpleNamespace(machine=machine)

        def found() -> tuple[int, int | None]:
            search = account_search._AccountSearch(ListAccountsRequest(page_size=100), (), (), -1, 0, None)
            ids, cursor = account_search._find_accounts(replica, search, -1, 0.0, none)
            return len(ids), cursor

        apply_all(machine, [settings])
        machine.begin_apply(machine.applied_index + 1, 1, creation)
        assert found() == (0, None)
        machine.finish_apply()
        assert found() == (ACCOUNTS, None)


def test_account_scan_terminates_if_the_table_grows_concurrently(tmp_path: Path) -> None:
    class Growing:
        kernel_lock = threading.Lock()

        def __init__(self, rows: Words) -> None:
            self.rows, self.tables = rows, SimpleNamespace(accounts=rows[: ACCOUNTS // 2])

        @property
        def account_count(self) -> int:
            self.tables = SimpleNamespace(accounts=self.rows)
            return len(self.rows)

    with opened(tmp_path / "data") as machine:
        apply_all(machine, [*History(1, ACCOUNTS).first_records()])
        replica: Any = SimpleNamespace(
            machine=SimpleNamespace(ledger_state=Growing(machine.ledger_state.account_rows()))
        )
        found = account_search._scan_account_table(
            replica, ListAccountsRequest(), -1, 100, machine.ledger_state.next_position
        )
    assert (len(found.positions), found.resume_after) == (ACCOUNTS, None)
