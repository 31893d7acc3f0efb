"""Logs the names of accounts in a record of their own, while the upgrade gate forbids tagged settings.

Replicas of earlier releases know only this form. The names are logged right after their commands have taken effect,
even if the caller has left. If the leader crashes in between, the caller's retry supplies the name. A replay can
therefore name an open account here, but never a closed account. Reads hide a redacted name without the second record.
"""

import asyncio
from functools import partial
from typing import Final

from engine.core.accounts.metadata import (
    AccountMetadata,
    SetAccountMetadata,
    apply_metadata_change,
    describe_metadata_changes,
)
from engine.core.formats.records import FLAGS_WORD
from engine.core.formats.tagged_settings import REDACT
from engine.core.kernel.accounts import CLOSED
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.settings_change import encode_change
from engine.host.shared_tasks import join_shared_task, start_shared_task
from engine.rpc.account_codec import AccountCommands
from engine.rpc.faults import CallFailed, outcome_unknown
from engine.rpc.message_codec import ids_to_words
from engine.rpc.responses import BatchResponse
from engine.rpc.upgrade_gate.levels import LEVEL_4
from engine.service.api.post_requests import post
from engine.service.replica import Replica
from engine.service.writing.submission import Caller

ACCOUNTS_PER_RECORD_MAX: Final = 2048
"""Maximum number of accounts per record. Each takes at most 400 bytes."""
_NAMES_UNKNOWN: Final = outcome_unknown(
    "the accounts exist, but their names may not be stored; retry with the same ids"
)
_EFFECTIVE_OUTCOMES: Final = (Outcome.ACCOUNT_CREATED, Outcome.ACCOUNT_UPDATED)


async def post_with_separate_labels(
    replica: Replica, commands: AccountCommands, caller: Caller, deadline_s: float
) -> BatchResponse:
    """Post account commands, and then log their labels. Raises `CallFailed`."""
    return await join_shared_task(start_shared_task(_post_and_label(replica, commands, caller, deadline_s)))


async def _post_and_label(
    replica: Replica, commands: AccountCommands, caller: Caller, deadline_s: float
) -> BatchResponse:
    response = await post(replica, commands.rows, commands.faults, caller, deadline_s, commands.texts)
    # A creation must not fail for its name, because everyday commands give names.
    if not replica.gate.allows(LEVEL_4):
        return response
    try:
        async with asyncio.timeout(replica.identity.config.limits.post_deadline_ms_default / 1000):
            values = await replica.applier.run(partial(_list_new_labels, replica, commands, response))
            for start in range(0, len(values), ACCOUNTS_PER_RECORD_MAX):
                change = SetAccountMetadata(tuple(values[start : start + ACCOUNTS_PER_RECORD_MAX]))
                await replica.batcher.log_change(encode_change(change), caller.identity)
    except (TimeoutError, CallFailed) as error:
        raise CallFailed(_NAMES_UNKNOWN) from error
    return response


def _list_new_labels(
    replica: Replica, commands: AccountCommands, response: BatchResponse
) -> list[tuple[bytes, AccountMetadata]]:
    """Return the labels of the accepted commands that are newer than the stored labels. Runs on the apply thread."""
    ledger_state, outcomes = replica.machine.ledger_state, response.results["outcome"].tolist()
    items = [item for item, tagged in enumerate(commands.tagged) if tagged and outcomes[item] in _EFFECTIVE_OUTCOMES]
    changes = list(describe_metadata_changes(commands.rows[items], (commands.tagged[item] for item in items)))
    accounts = [change.account for change in changes]
    flags = ledger_state.tables.accounts[ledger_state.find_accounts(ids_to_words(accounts)), FLAGS_WORD]
    may_rename = (flags & CLOSED == 0) | (response.results["flags"][items] & int(ResultFlag.REPLAYED) == 0)
    stored, values = replica.machine.store.account_metadata.read(accounts), list[tuple[bytes, AccountMetadata]]()
    for change, is_allowed in zip(changes, may_rename.tolist(), strict=True):
        if (is_allowed or REDACT in change.settings) and (value := apply_metadata_change(stored, change)):
            values.append((change.account, value))
    return values
