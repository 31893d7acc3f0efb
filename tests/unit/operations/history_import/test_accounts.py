"""Tests that imported accounts get their states, and that a further run applies their changes."""

import re
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from engine.config import load_config
from engine.core.accounts.controls import decode_control_row
from engine.core.formats.records import ACCOUNT_DTYPE, AccountFlag, Kind
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import open_state_machine
from engine.storage.verify.verify import verify
from postingengine import id_of_name
from tests.support.apps.old_books import import_books, list_problems, read_rows

HEADER = "id,booked_at,debit,credit,amount\n"
DEPOSIT = HEADER + "1,2024-03-04,bank,ann,5\n"


def read_account(folder: Path, name: str = "ann") -> dict[str, object]:
    """Verify a cluster of one group, and return an account's fields from its ledger state."""
    verify(folder / "group-0/a")
    identity, id = FolderIdentity(load_config(folder / "cluster.yml").cluster_id, 0, "a"), id_of_name(name).bytes
    with open_folder(folder / "group-0/a", identity) as data, closing(open_state_machine(data, 0)[0]) as machine:
        (index,) = machine.ledger_state.find_accounts(np.frombuffer(bytearray(id), np.uint64).reshape(1, 2))
        (row,) = machine.ledger_state.tables.accounts[index].view(ACCOUNT_DTYPE)
        controls = machine.ledger_state.tables.controls
        labels = machine.store.account_metadata.read([id])[id]
        return {
            "name": labels.name,
            **({"owner": labels.owner} if labels.owner else {}),
            "overdraft": int(row["overdraft_low"]),
            "code": int(row["code"]),
            "flags": AccountFlag(int(row["flags"]) & 15),
            "blocks": decode_control_row(controls[index].tolist()).blocks if index < len(controls) else 0,
        }


def test_further_run_applies_changes_and_lets_later_transfers_pass_an_earlier_state(tmp_path: Path) -> None:
    folder, header = tmp_path / "data", "id,name,overdraft,status,debit_block,description\nbank,,,,f,\n"
    run = partial(import_books, folder)
    run(accounts=header + "ann,Ann Berg,1,frozen,Order 17,old\n", transfers=DEPOSIT)
    limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    expected = {"name": "Ann Berg", "overdraft": 100, "code": 0, "flags": limit | AccountFlag.FROZEN, "blocks": 1}
    assert read_account(folder) == expected
    changed = header + "ann,Ann Lind,9,active,Order 17,new\n"
    summary = run(accounts=changed, transfers=HEADER + "2,2024-03-05,ann,bank,14\n")
    assert (summary.changed_accounts, summary.repeated_rows, summary.merged_rows) == (1, 1, 0)
    expected |= {"name": "Ann Lind", "overdraft": 900, "flags": limit}
    assert read_account(folder) == expected
    assert run(accounts=changed).row_count == run(accounts="id\nann\n").row_count == 0
    assert run(transfers=HEADER + "3,2024-03-01,bank,ann,1\n").merged_rows
    assert read_account(folder) == expected


def test_an_owner_is_imported_and_survives_further_runs_until_a_file_changes_it(tmp_path: Path) -> None:
    run, mapping = partial(import_books, folder := tmp_path / "data"), 'accounts.owner = "owner"'
    run(accounts="id,owner\nbank,\nann,acme\n", transfers=DEPOSIT, mapping=mapping)
    assert run(accounts="id,owner\nann,acme\n", mapping=mapping).row_count == 0
    assert run(accounts="id,owner\nann,Ann\n", transfers=HEADER + "2,2024-03-01,bank,ann,1\n").merged_rows
    assert read_account(folder)["owner"] == "acme" and "owner" not in read_account(folder, "bank")
    assert run(accounts="id,owner\nann,bolt\n", mapping=mapping).merged_rows
    assert read_account(folder)["owner"] == "bolt"
    problems = list_problems(tmp_path / "other", accounts="id,owner\nann,Ann Berg\n", mapping=mapping)
    assert "names no tenant" in str(problems)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("0,,,closed", "0,,,", {"flags": 0}),
        ("0,,9,", "0,,1,", {"overdraft": 100}),
        ("0,,,", "7,,,", {"code": 7}),
        ("0,debits,,", "0,,,", {"flags": 0}),
        ("0,,,", "0,debits,,", {"flags": AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS}),
    ],
)
def test_change_that_no_update_can_make_writes_the_history_again(tmp_path: Path, before, after, expected) -> None:
    folder, header = tmp_path / "data", "id,code,limit,overdraft,status\nbank,,,,\nann,"
    import_books(folder, accounts=f"{header}{before}\n", transfers=DEPOSIT + "2,2024-03-05,ann,bank,5\n")
    transfers = HEADER + "3,2024-03-06,ann,bank,3\n"
    assert import_books(folder, accounts=f"{header}{after}\n", transfers=transfers, allows_overdrafts=True).merged_rows
    assert read_account(folder).items() >= expected.items()
    assert len(read_rows(folder)) == 3
    assert len(read_rows(folder, Kind.CREATE_ACCOUNT)) == 2


def test_state_that_the_ledger_rules_forbid_is_named_by_its_line(tmp_path: Path) -> None:
    problem = list_problems(tmp_path / "data", 2, accounts="id,status\nbank,\nann,closed\n", transfers=DEPOSIT)
    assert re.fullmatch("accounts, line 3: .* ACCOUNT_NOT_EMPTY: .*", problem)
    import_books(tmp_path / "data", 2, accounts="id,status\nbank,\nann,blocked\nben,closed\n", transfers=DEPOSIT)
    assert [verify(replica).open_chains for replica in tmp_path.glob("data/group-*/a")] == [0, 0]
    assert re.match(
        "accounts, line 2: .* LIMIT_BELOW_USE", list_problems(tmp_path / "data", accounts="id,limit\nbank,debits\n")
    )


def test_rewrite_names_the_earlier_row_that_it_forces(tmp_path: Path) -> None:
    folder, header, notes = tmp_path / "data", "id,limit,overdraft\nbank,,\n", list[str]()
    import_books(folder, accounts=header + "ann,debits,9\n", transfers=HEADER + "1,2024-03-04 09:00,ann,bank,5\n")
    summary = import_books(folder, accounts=header + "ann,debits,1\n", allows_overdrafts=True, notes=notes)
    assert summary.forced_rows == 1
    assert (
        "forced beyond a balance limit: 00000000-0000-0000-0000-000000000001 of an earlier run, 5.00 EUR from name:ann "
        "to name:bank at 2024-03-04T09:00:00Z"
    ) in notes
