"""Recognizes a plan that can never post, because the same transfers were decided on another route.

For example, a sale is prepared in the shop's home group, and its router crashes. The shop is split, and the retry posts
the sale in the payer's group alone. That group will never prepare the first plan, whose coordinator knows nothing.
"""

from collections.abc import Mapping

from engine.core.cross_group.move_legs import has_same_transfers
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, TransactionState


def is_superseded(transaction: PlannedTransaction, states: Mapping[int, TransactionState]) -> bool:
    """Return whether a participant knows another coordinator's decision on the same transfers.

    `states` maps groups to their reported states, and must not contain fences.
    """
    return any(
        logged.transaction.coordinator != transaction.coordinator
        and group in transaction.participants
        and (logged.transaction.coordinator == group or logged.state in (State.COMMITTED, State.HELD))
        and has_same_transfers(logged.transaction, transaction)
        for group, logged in states.items()
    )
