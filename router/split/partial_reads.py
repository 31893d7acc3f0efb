"""Serves a stale read of split accounts from the buckets that can be reached, and names the missing groups."""

from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from typing import Final

from engine.rpc.faults import Fault, fault_to_status, with_item_index
from postingengine.v1.account_pb2 import AccountAnswer, Balances
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.types_pb2 import Consistency
from router.reading.fan_out import SLOW_GROUP_WAIT_S, CallerContext, CallGroup, gather_responses, separate_faults
from router.replicas import now_s
from router.split.buckets import BucketManager
from router.split.reads import is_bucket, set_staleness_to_oldest, sum_balances

_STALE: Final = Consistency(stale=Consistency.Stale())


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
        moves = list[dict[bytes, Balances]]()
        if missing := separate_faults(heads)[1]:  # The moves between buckets cancel out only in the sum of all buckets.
            requests = {group: self._read_moves(group, accounts) for group in heads if group not in missing}
            moves, later_faults = separate_faults(await gather_responses(requests))
            missing |= later_faults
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
            moved = [by_account[account] for by_account in moves]
            response.state.balances.CopyFrom(sum_balances([head.state.balances for head in buckets.values()], moved))
            response.missing.extend(sorted(missing))
            set_staleness_to_oldest(response.read_at, buckets.values())
        return responses

    def _choose_deadline_s(self) -> float:
        return now_s() + min(SLOW_GROUP_WAIT_S, (self._caller.deadline_s - now_s()) / 2)

    async def _read_group(self, group: int, ids: Iterable[bytes]) -> Sequence[AccountAnswer]:
        call_group = self._bind_caller(self._caller._replace(deadline_s=self._choose_deadline_s()))
        request = GetAccountsRequest(ids=ids, consistency=_STALE, with_buckets=True)
        return (await call_group("GetAccounts", group, request, GetAccountsResponse)).accounts

    async def _read_moves(self, group: int, accounts: Sequence[bytes]) -> dict[bytes, Balances]:
        """Return the balances of the share accounts, which book the moves to and from a group's buckets."""
        reports = await self._buckets.read_group(group, accounts, self._choose_deadline_s())
        shares = await self._read_group(group, [report.share_id for report in reports])
        return {account: share.state.balances for account, share in zip(accounts, shares, strict=True)}
