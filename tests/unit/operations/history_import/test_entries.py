"""Tests that journal entries become chains."""

import random
import re
from collections import Counter
from pathlib import Path

import pytest

from engine.core.formats.records import Flag
from engine.storage.verify.verify import verify
from operations.history_import import check
from postingengine import id_of_name
from postingengine.common.texts import with_texts
from tests.support.apps.old_books import ACCOUNTS, CUSTOMERS, import_books, list_problems, read_rows

HEADER = "entry,date,account,debit,credit,description\n"
WAGES = (
    "J1,2024-01-31,customer:0,2,,Fee\nJ1,,bank,100,,Wages\nJ1,,customer:1,,22,Tax\nJ1,,customer:0,,80,\nJ1,,bank,0,0,\n"
)


def test_entry_becomes_one_chain_that_credits_an_account_before_it_debits_it(tmp_path: Path) -> None:
    notes = list[str]()
    import_books(tmp_path / "data", accounts=ACCOUNTS, entries=HEADER + WAGES, notes=notes)
    names = {id_of_name(name).bytes: name for name in ("bank", "J1", "J1/2", "J1/3", *CUSTOMERS)}
    posts = read_rows(tmp_path / "data")
    assert [(names[post.id], names[post.debit], names[post.credit], post.amount, post.flags) for post in posts] == [
        ("J1", "bank", "customer:1", 2000, Flag.LINKED),
        ("J1/2", "bank", "customer:0", 8000, Flag.LINKED),
        ("J1/3", "customer:0", "customer:1", 200, 0),
    ]
    assert posts[0].reference == with_texts(bytes(16), "Wages / Tax")[0]
    assert {"  4 imported: lines 2-5", "  1 without effect on any balance: line 6"} <= set(notes)
    assert import_books(tmp_path / "data", entries=HEADER + WAGES).repeated_rows == 3


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (
            {"entries": HEADER + WAGES.replace(",80,", ",81,")},
            "line 2: the entry 'J1' debits 102.00 EUR but credits 103.00",
        ),
        ({"entries": HEADER + WAGES.replace("J1,,bank,100", "J1,2024-02-01,bank,100")}, "line 2: .* has the times"),
        ({"entries": HEADER + WAGES.replace("customer:1", "nobody")}, "line 4: the account 'nobody'"),
        (
            {"entries": HEADER + "J,2024-01-31,customer:0,2,,\nJ,,bank,,1,\nJ,,customer:1,,1,\n"},
            "line 2: .*INSUFFICIENT",
        ),
        ({"entries": "entry,date,account,amount\nJ1,2024-01-31,bank,5\n"}, "could be a debit or a credit"),
        (
            {"transfers": "id,date,debit,credit,amount,linked\n1,2024-01-31,bank,customer:0,5,t\n"},
            "linked to no further",
        ),
        (
            {
                "entries": HEADER + WAGES,
                "transfers": "id,date,debit,credit,amount,reverses\n9,2024-02-01,customer:1,bank,1,J1\n",
            },
            "line 2: `reverses` names a leg of a chain",
        ),
    ],
)
def test_bad_entry_is_the_only_problem_reported(tmp_path: Path, files: dict, message: str) -> None:
    (problem,) = list_problems(tmp_path / "data", 2, accounts=ACCOUNTS, **files).splitlines()
    assert re.search(message, problem)


@pytest.mark.parametrize("groups", [3, 1])
@pytest.mark.quick_cases(1)
def test_random_entries_keep_all_balances_and_match_the_reference_model(
    tmp_path: Path, monkeypatch, groups: int
) -> None:
    monkeypatch.setattr(check, "CHUNK_ROWS", 4)
    generator, balances, lines = random.Random(groups), Counter[str](), list[str]()
    for entry in range(1, 25):
        amounts = [generator.randint(-99, 99) for _ in range(generator.randint(1, 5))]
        for amount in (*amounts, -sum(amounts)):
            balances[account := generator.choice(CUSTOMERS)] -= amount
            lines.append(f"{entry},2024-01-{1 + entry // 3:02},{account},{amount},line {len(lines)}\n")
    import_books(
        tmp_path / "data",
        groups,
        unique_ids=True,
        allows_overdrafts=True,
        accounts=ACCOUNTS,
        entries="entry,date,account,amount,description\n" + "".join(lines),
        mapping='entries.side = { value = "debit" }',
        balances="account,balance\n" + "".join(f"{name},{balance}\n" for name, balance in balances.items()),
    )
    assert [verify(replica).open_chains for replica in tmp_path.glob("data/group-*/a")] == [0] * groups


@pytest.mark.parametrize(
    ("payments", "order"),
    [
        (["bank 0 10", "bank 1 20", "0 2 5"], [0, 1, 2]),
        (["bank 0 9", "0 1 9", "1 2 9"], [0, 1, 2]),
        (["1 2 9", "0 1 9", "bank 0 9"], [2, 1, 0]),
        (["bank 0 10", "0 1 9", "0 bank 1"], [0, 1, 2]),
        (["0 0 5", "bank 1 20"], [1]),
    ],
)
def test_lines_are_paired_in_order_and_each_payer_is_funded_first(tmp_path: Path, payments, order) -> None:
    names = {"bank": "bank"} | {str(number): name for number, name in enumerate(CUSTOMERS)}
    legs = [(names[payer], names[payee], int(amount)) for payer, payee, amount in map(str.split, payments)]
    lines = "".join(f"J,2024-01-31,{payer},{amount},,\nJ,,{payee},,{amount},\n" for payer, payee, amount in legs)
    import_books(tmp_path / "data", accounts=ACCOUNTS, entries=HEADER + lines)
    name_by_id = {id_of_name(name).bytes: name for name in names.values()}
    posts = [
        (name_by_id[post.debit], name_by_id[post.credit], post.amount // 100) for post in read_rows(tmp_path / "data")
    ]
    assert posts == [legs[index] for index in order]
