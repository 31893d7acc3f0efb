"""Confirms the most common journal rows on the reference model's accounts, at a fraction of the model's cost.

A *plain post* was posted with a fixed amount and without a value date, and no other row names its id. If its accounts
have no setting except a balance limit, only that limit and an overflow could have refused it, and the model needs no
record of it. The conditions list what is allowed, so a row or an account with a new flag goes to the model. So does
every chain that this module cannot confirm, and only the model reports a mismatch.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, AccountFlag, Flag, Kind, as_records
from engine.core.model.rules import BALANCE_BOUND
from engine.core.model.state import ModelAccount
from engine.core.outcomes import Outcome
from engine.storage.journal.block_span import BlockSpan
from engine.storage.verify.scratch import list_word_pairs

PlainPost = tuple[bytes, bytes, int, int]
"""The debit account, the credit account, the ledger and the amount."""

_LIMITS_DEBITS: Final = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
_LIMITS_CREDITS: Final = int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
_OTHER_FLAGS: Final = ~(_LIMITS_DEBITS | _LIMITS_CREDITS)


def find_plain_posts(span: BlockSpan, recurring_ids: Collection[bytes]) -> npt.NDArray[np.bool_]:
    """Return which rows are plain posts with the right timestamp, if they moved their requested amounts."""
    rows, records = span.rows, as_records(span.rows)
    name_counts = Counter(ids := list_word_pairs(rows, ID))
    name_counts.update([*recurring_ids, *list_word_pairs(rows[rows[:, FOLLOWED : FOLLOWED + 2].any(axis=1)], FOLLOWED)])
    times_ns = (span.timestamps_ns - span.row_starts[:-1]).repeat(span.row_counts) + np.arange(len(rows))
    is_plain: npt.NDArray[np.bool_] = np.fromiter(map(name_counts.get, ids), np.int64, len(ids)) == 1
    is_plain &= (records["kind"] == int(Kind.POST)) & (records["outcome"] == int(Outcome.POSTED))
    is_plain &= (records["flags"] <= int(Flag.LINKED)) & (records["effective_at"] == 0) & (records["amount_high"] == 0)
    is_plain &= records["timestamp"] == times_ns.astype(np.uint64)
    return is_plain


def list_posts(span: BlockSpan) -> list[PlainPost]:
    """Return the fields of each row as if it were a plain post."""
    records = as_records(span.rows)
    accounts = list_word_pairs(span.rows, DEBIT), list_word_pairs(span.rows, CREDIT)
    return list(zip(*accounts, records["ledger"].tolist(), records["amount_low"].tolist(), strict=True))


def book_chain(
    chain: Sequence[PlainPost], accounts: Mapping[bytes, ModelAccount], local_ledgers: Mapping[bytes, int]
) -> bool:
    """Book a chain of plain posts if it is certainly valid. Otherwise change nothing, and return False.

    `local_ledgers` has the ledgers of callers' accounts that belong to this group. No account may be locked.
    """
    booked_count = 0
    for debit_id, credit_id, ledger, amount in chain:
        if local_ledgers.get(debit_id) != ledger or local_ledgers.get(credit_id) != ledger:
            break
        debit, credit = accounts[debit_id], accounts[credit_id]
        debit_total, credit_total = debit.debits.used + amount, credit.credits.used + amount
        if (
            (debit.flags | credit.flags) & _OTHER_FLAGS
            or debit_total >= BALANCE_BOUND
            or credit_total >= BALANCE_BOUND
            or (debit.flags & _LIMITS_DEBITS and debit_total > debit.credits.posted + debit.overdraft)
            or (credit.flags & _LIMITS_CREDITS and credit_total > credit.debits.posted + credit.overdraft)
        ):
            break
        debit.debits.posted += amount
        credit.credits.posted += amount
        booked_count += 1
    else:
        return True
    for debit_id, credit_id, _, amount in chain[:booked_count]:
        accounts[debit_id].debits.posted -= amount
        accounts[credit_id].credits.posted -= amount
    return False
