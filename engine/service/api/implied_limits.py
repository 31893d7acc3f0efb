"""Gives a new account the debit limit if its request has an overdraft limit and no balance limit.

The ledger rules ignore the overdraft limit of an account without a balance limit, and stored data may contain such
accounts. A retry of such a creation must still be reported as a replay, so the leader proceeds as follows:

1. It adds the debit limit to the command, and logs the command.
2. If the outcome is a conflict on the flags, it logs the command again as the caller sent it, and returns that outcome.

Step 2 never creates an account without a limit, because the conflict proves that the account exists, and accounts are
never deleted. Step 2 stores nothing, so a retry after a crash starts at step 1. The log has only explicit flags, which
replicas of every release apply alike.

For example, the stored account A has an overdraft limit of 50 and no flags. The retry conflicts in
step 1 and is a replay in step 2, and A stays unlimited.
"""

from typing import Final

import numpy as np

from engine.core.formats.records import (
    AMOUNT,
    FLAGS_SHIFT,
    LAST_WORD,
    AccountFlag,
)
from engine.core.outcomes import Outcome
from engine.messages.account_codec import AccountCommands
from engine.messages.responses import BatchResponse
from engine.service.api.account_commands import post_commands
from engine.service.api.post_requests import merge_retry
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica

_DEBIT_LIMIT: Final = np.uint64(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) << FLAGS_SHIFT
_CREDIT_LIMIT: Final = np.uint64(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS) << FLAGS_SHIFT


async def post_with_implied_limits(
    replica: Replica, commands: AccountCommands, caller: Caller, deadline_s: float
) -> BatchResponse:
    """Post account creations like `post_commands`, and add the implied debit limits. Raises `CallFailed`."""
    rows = commands.rows
    implies_limit = (rows[:, LAST_WORD] & (_DEBIT_LIMIT | _CREDIT_LIMIT) == 0) & (
        rows[:, AMOUNT] | rows[:, AMOUNT + 1] != 0
    )
    limited_rows = rows.copy()
    limited_rows[implies_limit, LAST_WORD] |= _DEBIT_LIMIT
    response = await post_commands(replica, commands._replace(rows=limited_rows), caller, deadline_s)
    items = np.flatnonzero(implies_limit & (response.results["outcome"] == Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS))
    if not len(items):
        return response
    as_sent = AccountCommands(rows[items], [], commands.texts, [commands.tagged[item] for item in items.tolist()])
    return merge_retry(response, items.tolist(), await post_commands(replica, as_sent, caller, deadline_s))
