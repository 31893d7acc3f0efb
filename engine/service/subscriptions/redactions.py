"""Finds the events whose texts a redaction hides, for every subscriber of one replica.

An account's redaction is logged only in its current home group. If resharding has moved the account, its earlier events
are still published by the source group, which therefore reads the account from its home group. While that group is
unavailable, those events wait, because sending them could reveal a redacted text.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final

import numpy as np

from engine.core.formats.records import DEBIT, ID, LAST_WORD, Kind, as_words, extract_kinds
from engine.core.formats.texts import ResolvedReference
from engine.messages.message_codec import ids_to_words
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.groups.group_client import CALLER_KEY, GroupClient
from engine.service.replica import Replica
from engine.service.subscriptions.feed import JournalFeed
from engine.storage.reading.events import JournalEvents
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.types_pb2 import Consistency

GET_ACCOUNTS: Final = "/postingengine.v1.PostingService/GetAccounts"
HOME_READ_TIMEOUT_S: Final = 2.5
"""Timeout for reading moved accounts. It is shorter than the time after which a router abandons a silent stream."""
_ACCOUNT_KINDS: Final = (Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT)
_LEADERS_STATE: Final = Consistency(at_least=Consistency.AtLeast())
"""Reads what the leader has applied, without waiting for the accounts' open transactions."""


class EventRedactions:
    """Looks up the redactions that concern a page of events. Use it only on the event loop."""

    def __init__(self, replica: Replica, feed: JournalFeed, get_client: Callable[[int], GroupClient]) -> None:
        """`get_client` returns the client for another group."""
        self._replica, self._feed, self._get_client = replica, feed, get_client

    async def find_account_events(self, events: JournalEvents) -> set[int]:
        """Return the indexes of the events that have texts of a redacted account. Raises `CallFailed`."""
        if not (accounts := _list_account_events(events)):
            return set()
        ids, machine = set(accounts.values()), self._replica.machine
        redacted = await self._feed.run_on_journal(lambda _: machine.store.account_metadata.texts.select_redacted(ids))
        if machine.ledger_state.reshard_view is not None and (others := sorted(ids - redacted)):
            ids_by_home = defaultdict[int, list[bytes]](list)
            for id, home in zip(others, machine.ledger_state.find_homes(ids_to_words(others)).tolist(), strict=True):
                ids_by_home[home].append(id)
            ids_by_home.pop(self._replica.identity.group, None)
            for home, moved_ids in ids_by_home.items():
                redacted |= await self._select_redacted_at(home, moved_ids)
        return {index for index, account in accounts.items() if account in redacted}

    async def _select_redacted_at(self, home: int, ids: list[bytes]) -> set[bytes]:
        request = GetAccountsRequest(ids=ids, consistency=_LEADERS_STATE).SerializeToString()
        deadline_s = asyncio.get_running_loop().time() + HOME_READ_TIMEOUT_S
        metadata = ((CALLER_KEY, f"events of group {self._replica.identity.group}"),)
        try:
            response = await self._get_client(home).call(GET_ACCOUNTS, request, deadline_s, metadata)
        except CallFailed as error:
            raise _build_home_error(home, error.fault.message) from error
        results = GetAccountsResponse.FromString(response).accounts
        for result in results:
            if result.HasField("fault") and result.fault.code != faults.NOT_FOUND:
                raise _build_home_error(home, result.fault.message)
        return {id for id, result in zip(ids, results, strict=True) if result.state.redacted}


def _list_account_events(events: JournalEvents) -> dict[int, bytes]:
    """Return the account of each account event that has a caller's texts, by event index."""
    if not events.texts or events.kinds.isdisjoint(_ACCOUNT_KINDS):
        return {}
    rows, accounts = as_words(events.packed), dict[int, bytes]()
    kinds = extract_kinds(rows[:, LAST_WORD])
    for index in np.flatnonzero(np.isin(kinds, _ACCOUNT_KINDS)).tolist():
        is_creation = bool(kinds[index] == Kind.CREATE_ACCOUNT)
        if index in events.texts and _has_account_texts(events.texts[index], is_creation=is_creation):
            word = ID if is_creation else DEBIT
            accounts[index] = rows[index, word : word + 2].tobytes()
    return accounts


def _has_account_texts(texts: ResolvedReference, *, is_creation: bool) -> bool:
    description = texts.description if is_creation else texts.new_description  # An update's `description` lists limits.
    return bool(description or texts.metadata or any(texts.block_reasons))


def _build_home_error(home: int, reason: str) -> CallFailed:
    message = (
        f"these events wait for group {home}, which now owns their accounts and knows whether they are redacted: "
        f"{reason}"
    )
    return CallFailed(faults.unavailable(Reason.GROUP_UNREACHABLE, message))
