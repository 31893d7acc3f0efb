"""Chooses which transfers of an ordered batch can be funded together with an earlier, underfunded transfer.

If a transfer finds its bucket underfunded, the group also holds back the later transfers of the batch that depend on it
(`engine.core.kernel.in_doubt`). The router finishes the underfunded transfer, and then sends the *waiting* ones again.

Every payment from the same account waits too, so a payroll from a nearly empty account would need a round of funding
per payment. Such payments therefore join the round of the first one, unless they would overtake a transfer that shares
an id or an account with them.

Example: a batch has `pool -> alice`, `alice -> shop`, `pool -> bob` and `pool -> alice`. The first transfer is
underfunded, and the others wait. The payment to Bob joins it. The second payment to Alice keeps waiting, because her
purchase must not be paid with that money.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.records import AMOUNT, CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, Flag, Words, extract_flags
from router.cross_group.classify import RowIndexes
from router.cross_group.shortfall_retry import Unit
from router.funding.required_amount import Draw, single_wants


class WaitingRows(NamedTuple):
    """The transfers of a batch that must not be sent before its underfunded transfers have outcomes."""

    rows: RowIndexes
    """Their batch indexes, which form complete chains."""
    is_held_back: npt.NDArray[np.bool_]
    """A mask over the whole batch of the transfers that the group has examined and held back, shape (n,).

    Only those can join a round of funding, because the others may belong to another coordinator.
    """


def join_waiting_payments(transfers: Words, units: list[Unit], waiting: WaitingRows) -> tuple[list[Unit], RowIndexes]:
    """Return the units to fund in the next round, and the batch indexes of the transfers that keep waiting.

    `transfers` is the whole batch, shape (n, 16). `units` are its underfunded transfers and chains.
    """
    waiting_rows, is_held_back = waiting
    if not len(waiting_rows):
        return units, waiting_rows
    rows = np.sort(np.concatenate([waiting_rows, *(unit.rows for unit in units)]))
    underfunded_rows = {row for unit in units for row in unit.rows.tolist()}
    payments = _find_payments(transfers, rows, units)
    # Maps each id and account to the account side that all earlier transfers with it draw on, or else to None.
    draw_by_key, joined_units = dict[bytes, Draw | None](), list[Unit]()
    for row in rows.tolist():
        payment, fields = payments.get(row), transfers[row].tobytes()
        transfer_id, debit, credit, original_id = (fields[8 * word :][:16] for word in (ID, DEBIT, CREDIT, FOLLOWED))
        keys = (debit, credit, original_id) if any(original_id) else (debit, credit)
        draw = None if payment is None else payment.draw
        if payment is not None and row not in underfunded_rows:
            is_independent = transfer_id not in draw_by_key and all(draw_by_key.get(key, draw) == draw for key in keys)
            if is_independent and is_held_back[row]:
                joined_units.append(payment)
            else:
                draw = None
        draw_by_key.update(dict.fromkeys(keys, draw))
        draw_by_key[transfer_id] = None
    joined_rows = [unit.rows[0] for unit in joined_units]
    return units + joined_units, np.setdiff1d(waiting_rows, np.array(joined_rows, np.int64))


def _find_payments(transfers: Words, rows: RowIndexes, units: list[Unit]) -> dict[int, Unit]:
    """Return, by batch index, the single transfers that need a fixed amount from an underfunded account side."""
    words, draws = transfers[rows], {unit.draw for unit in units if not unit.want.is_balancing}
    flags = extract_flags(words[:, LAST_WORD])
    is_checked_alone = (flags & np.uint64(Flag.LINKED | Flag.FORCE) == 0) & words[:, AMOUNT : AMOUNT + 2].any(axis=1)
    is_checked_alone[1:] &= flags[:-1] & np.uint64(Flag.LINKED) == 0
    rows, words, payments = rows[is_checked_alone], words[is_checked_alone], dict[int, Unit]()
    for reason in sorted({unit.reason for unit in units}):
        for index, need in enumerate(single_wants(words, [reason] * len(rows))):
            if need is not None and need[0] in draws:
                payments.setdefault(int(rows[index]), Unit(rows[index : index + 1], 0, reason, *need))
    return payments
