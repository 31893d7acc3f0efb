"""Tests that the running sums of an account table equal sums of Python integers."""

import random

import numpy as np
import pytest

from engine.core.checks.balance_sums import BalanceSums, require_even_accounts
from engine.core.formats.records import COUNTER_MODULUS, Words
from engine.exit_codes import BalancesDamaged


def build_accounts(ledgers: list[int], counters: list[list[int]]) -> Words:
    accounts = np.zeros((len(ledgers), 16), np.uint64)
    for account, ledger, values in zip(accounts, ledgers, counters, strict=True):
        account[2:10] = np.frombuffer(b"".join(value.to_bytes(16, "little") for value in values), np.uint64)
        account[13] = ledger | 5 << 32
    return accounts


def test_sums_stay_even_while_wrapping_amounts_move_between_chunks() -> None:
    generator, sums = random.Random(1), BalanceSums()
    ledgers, counters = [1 + row % 7 * 600_000_000 for row in range(28)], [[0] * 4 for _ in range(28)]
    for _ in range(100):
        debit, side, amount = generator.randrange(28), generator.choice((0, 2)), generator.getrandbits(127)
        rows = debit, (debit + 7 * generator.randrange(4)) % 28
        for word, row in enumerate(rows, side):
            counters[row][word] = (counters[row][word] + amount) % COUNTER_MODULUS
        for row in rows:
            sums.update(row // 4, build_accounts(ledgers, counters)[row // 4 * 4 :][:4])
        sums.require_even(0)
    counters[9][2] += 1 << 64
    sums.update(2, build_accounts(ledgers, counters)[8:12])
    with pytest.raises(BalancesDamaged, match=f"ledger {ledgers[9]} at journal position 8, .* 0 posted and {1 << 64} "):
        sums.require_even(8)


def test_errors_in_two_ledgers_or_in_posted_and_reserved_amounts_do_not_cancel_out() -> None:
    require_even_accounts(build_accounts([1, 1], [[5, 0, 0, 0], [0, 5, 0, 0]]), 0)
    for ledgers, counters in (([1, 2], [0, 5, 0, 0]), ([1, 1], [0, 0, 0, 5])):
        with pytest.raises(BalancesDamaged, match=r"in ledger 1 .* are 5 posted"):
            require_even_accounts(build_accounts(ledgers, [[5, 0, 0, 0], counters]), 0)
