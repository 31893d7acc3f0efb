"""Reports a repeated account creation that adds or omits all limits and controls as a conflict on a limit.

An internal flag marks a command that has velocity limits or controls. The ledger rules therefore report different
flags, although the caller sent the same ones. A conflict is never stored, so the leader can correct its outcome.
"""

from contextlib import suppress

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import CREATION_POSITION, ID, LAST_WORD, Kind, Words, extract_flags, extract_kinds
from engine.core.outcomes import Outcome
from engine.core.velocity_limits import SETS_LIMITS_FLAG
from engine.rpc.faults import CallFailed
from engine.rpc.responses import BatchResponse
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.replica import Replica


async def correct_flag_conflicts(
    replica: Replica, commands: Words, response: BatchResponse, deadline_s: float
) -> BatchResponse:
    """Return the response to account commands, shape (n, 16), without conflicts that blame only the internal flag."""
    items = np.flatnonzero(
        (response.results["outcome"] == Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS)
        & (extract_kinds(commands[:, LAST_WORD]) == Kind.CREATE_ACCOUNT)
    )
    if not len(items):
        return response

    def find_limit_conflicts() -> npt.NDArray[np.int64]:
        ledger_state = replica.machine.ledger_state
        accounts = ledger_state.find_accounts(commands[items, ID : ID + 2])
        creations = replica.machine.loader.stored_rows_at(ledger_state.account_rows()[accounts, CREATION_POSITION]).rows
        differing_flags = extract_flags(creations[:, LAST_WORD] ^ commands[items, LAST_WORD])
        return items[np.flatnonzero(differing_flags == SETS_LIMITS_FLAG)]

    results = response.results.copy()
    with suppress(CallFailed):  # The other commands have taken effect, so their results must reach the caller.
        limit_conflicts = await replica.read(CURRENT_STATE, deadline_s, find_limit_conflicts)
        results["outcome"][limit_conflicts] = Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT
    return BatchResponse(results, response.faults, response.log_indexes)
