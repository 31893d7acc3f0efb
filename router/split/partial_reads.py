"""Serves a stale read of split accounts from the buckets that can be reached, and names the missing groups.

Moves between buckets cancel out only in the sum of all buckets, so a partial sum must include the share accounts. The
two groups of a move book it at different moments, and they are read at different moments too. The reader therefore
takes the money that has moved in from one reading, and the money that has left or is prepared to leave from the next
reading. Money in transit can be omitted, but is never counted twice.
"""

from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from itertools import batched
from typing import Final

from engine.messages.message_codec import encode_available
from engine.rpc.faults import Fault, fault_to_status, with_item_index
from engine.rpc.groups.near_replicas import reading_from_leaders
from postingengine.common.amounts import int128, signed, unsigned
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS, AccountAnswer, Balances
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.types_pb2 import Consistency
from router.admin.replicas import now_s
from router.reading.fan_out import (
    SLOW_GROUP_WAIT_S,
    UNAVAILABLE_CODES,
    CallerContext,
    CallGroup,
    gather_responses,
    separate_faults,
)
from router.split.buckets import BucketManager
from router.split.reads import combine_read_points, is_bucket, sum_balances

READINGS_MAX: Final = 4
"""The buckets are read until two consecutive readings agree, or this many times."""
_IDS_PER_REQUEST: Final = 4096
"""This is even, so that one response has both rows of a bucket."""
_STALE: Final = Consistency(stale=Consistency.Stale())

_Reading = dict[int, list[AccountAnswer]]
"""Each group's responses, in which every account's head is followed by its share account."""


class PartialBucketReader:
    """Reads the buckets for one request. Each round waits for a group for at most `SLOW_GROUP_WAIT_S`."""

    def __init__(
        self, buckets: BucketManager, bind_caller: Callable[[CallerContext], CallGroup], caller: CallerContext
    ) -> None:
        self._buckets, self._bind_caller, self._caller = buckets, bind_caller, caller

    async def read(self, account_by_item: dict[int, bytes], groups: Iterable[int]) -> dict[int, AccountAnswer]:
        """Return the response for each item of the request. Raises `CallFailed` if accounts have moved."""
        accounts, responses = list(account_by_item.values()), dict[int, AccountAnswer]()
        heads = await gather_responses({group: self._read_group(group, accounts) for group in groups})
        earlier, later = _Reading(), _Reading()
        if missing := separate_faults(heads)[1]:
            earlier, later = await self._read_with_shares(heads.keys() - missing.keys(), accounts, missing)
            heads.update({group: rows[::2] for group, rows in later.items()})
        for index, (item, account) in enumerate(account_by_item.items()):
            buckets = {
                group: results[index]
                for group, results in heads.items()
                if not isinstance(results, Fault) and group not in missing and is_bucket(results[index])
            }
            home = self._buckets.home_group(account)
            if not buckets:  # The home group is missing, or a lagging replica has not applied the split.
                at_home = missing.get(home) or heads[home]
                responses[item] = (
                    AccountAnswer(fault=fault_to_status(with_item_index(at_home, item)))
                    if isinstance(at_home, Fault)
                    else at_home[index]
                )
                continue
            response = responses[item] = deepcopy(buckets.get(home) or buckets[min(buckets)])
            moved = [
                _compute_moved(response, earlier[group][2 * index + 1], later[group][2 * index + 1])
                for group in buckets.keys() & later.keys()
            ]
            response.state.balances.CopyFrom(sum_balances([head.state.balances for head in buckets.values()], moved))
            response.missing.extend(sorted(missing))
            combine_read_points(response.read_at, buckets.values())
        return responses

    def _choose_deadline_s(self) -> float:
        return now_s() + min(SLOW_GROUP_WAIT_S, (self._caller.deadline_s - now_s()) / 2)

    async def _read_group(self, group: int, ids: Sequence[bytes]) -> list[AccountAnswer]:
        call_group = self._bind_caller(self._caller._replace(deadline_s=self._choose_deadline_s()))
        responses = list[AccountAnswer]()
        for chunk in batched(ids, _IDS_PER_REQUEST, strict=False):
            request = GetAccountsRequest(ids=chunk, consistency=_STALE, with_buckets=True)
            responses += (await call_group("GetAccounts", group, request, GetAccountsResponse)).accounts
        return responses

    async def _read_with_shares(
        self, groups: set[int], accounts: Sequence[bytes], missing: dict[int, Fault]
    ) -> tuple[_Reading, _Reading]:
        """Return two consecutive readings, and add the groups that fail to `missing`."""
        ids_by_group = dict[int, list[bytes]]()

        async def read(group: int) -> list[AccountAnswer]:
            if group not in ids_by_group:
                reports = await self._buckets.read_group(group, accounts, self._choose_deadline_s())
                ids_by_group[group] = [
                    id for account, report in zip(accounts, reports, strict=True) for id in (account, report.share_id)
                ]
            with reading_from_leaders():  # A follower may not have applied the prepare of a move.
                return await self._read_group(group, ids_by_group[group])

        earlier, later = _Reading(), _Reading()
        for _ in range(READINGS_MAX):
            results = await gather_responses({group: read(group) for group in sorted(groups - missing.keys())})
            missing.update(separate_faults(results)[1])
            earlier, later = later, {group: rows for group, rows in results.items() if not isinstance(rows, Fault)}
            if _list_balances(earlier) == _list_balances(later):
                break
        return earlier, later


def suggest_partial_read(fault: Fault) -> Fault:
    """Return the fault of a stale read of a split account, with advice if a group was unavailable."""
    if fault.code not in UNAVAILABLE_CODES:
        return fault
    return fault._replace(message=f"{fault.message}; a partial read returns this split account's reachable buckets")


def _list_balances(reading: _Reading) -> list[Balances]:
    return [row.state.balances for group in sorted(reading) for row in reading[group]]


def _compute_moved(head: AccountAnswer, earlier_share: AccountAnswer, later_share: AccountAnswer) -> Balances:
    """Return the net amount that has moved into a bucket, without any money that another bucket may still report."""
    limits_credits = ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS in head.state.account.flags
    earlier_inflow, later_inflow = (
        unsigned(balances.debits_posted if limits_credits else balances.credits_posted)
        for balances in (earlier_share.state.balances, later_share.state.balances)
    )
    # The available amount excludes the moves that are prepared to leave.
    moved = signed(later_share.state.balances.available) - (later_inflow - earlier_inflow)
    return Balances(balance=int128(-moved if limits_credits else moved), available=encode_available(moved))
