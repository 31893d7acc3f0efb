"""Reads the facts that a plan depends on. The reads travel in the groups' lanes, so concurrent chains share them."""

import asyncio
from collections.abc import Iterable, Mapping

from engine.commit_driver.items import AccountFlagsItem, LookupItem, Origin, StepItem
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.sender import PART_SIZE_MAX
from engine.commit_driver.transaction import TransactionDriver
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import Step, StepCommand, TransactionState
from engine.core.cross_group.step_responses import StepReply
from engine.rpc.faults import CallFailed, Fault
from router.posting.batch import BatchContext


def send_step(
    lanes: Lanes, origin: Origin, command: StepCommand, *, is_open: bool = False
) -> asyncio.Future[tuple[StepReply | Fault, int]]:
    """Queue a step that no driver follows. The future receives its response or fault, and the group's log index."""
    ended: asyncio.Future[tuple[StepReply | Fault, int]] = asyncio.get_running_loop().create_future()

    def receive(item: StepItem, reply: StepReply | Fault) -> None:
        if not ended.done():
            ended.set_result((reply, item.log_index))

    lanes[command.group].put(StepItem(origin, command, 0, receive, is_open=is_open))
    return ended


async def query_group(
    context: BatchContext, group: int, transaction: PlannedTransaction, attempt: int = 0
) -> TransactionState | None:
    """Return the state that a group has logged under a transaction's id. Raises `CallFailed`.

    If `attempt` is `PROBE_ATTEMPT`, the state may be an excerpt.
    """
    command = StepCommand(Step.ASK, group, transaction, attempt_ns=attempt)
    reply, _ = await send_step(context.network.lanes, context.origin, command)
    return _require_reply(reply).logged


async def query_groups(driver: TransactionDriver) -> None:
    """Give a driver each group's state for its id. Raises `CallFailed`."""
    own = driver.own
    queries = {group: send_step(driver.lanes, driver.origin, StepCommand(Step.ASK, group, own)) for group in own.groups}
    for group, query in queries.items():
        reply, log_index = await query
        driver.record_reply(group, _require_reply(reply), log_index)


async def read_account_flags(context: BatchContext, groups_by_account: Mapping[bytes, int]) -> dict[bytes, int]:
    """Read the flags of accounts, given their home groups. A missing account has none. Raises `CallFailed`."""
    flags_by_account = dict[bytes, int]()
    for _, item in start_lookups(context, AccountFlagsItem, groups_by_account.items()):
        for account, (flags,) in zip(item.ids, await item.wait() or (), strict=False):
            if flags != AccountFlagsItem.UNKNOWN:
                flags_by_account[account] = flags
    if others := sorted(groups_by_account.keys() - flags_by_account.keys()):
        flags_by_account.update(
            zip(others, await context.network.splits.read_flags(others, context.deadline_s), strict=True)
        )
    return flags_by_account


def start_lookups(
    context: BatchContext, kind: type[LookupItem], lookups: Iterable[tuple[bytes, int]]
) -> list[tuple[int, LookupItem]]:
    """Queue lookups, each given as an id and a group, and return each item after its group. Raises `CallFailed`."""
    ids_by_group: dict[int, list[bytes]] = {}
    for looked_up_id, group in lookups:
        ids_by_group.setdefault(group, []).append(looked_up_id)
    items = []
    for group, ids in ids_by_group.items():
        for start in range(0, len(ids), PART_SIZE_MAX):
            items.append((group, item := kind(context.origin, ids[start : start + PART_SIZE_MAX])))
            context.network.lanes[group].put(item)
    return items


def _require_reply(reply: StepReply | Fault) -> StepReply:
    if isinstance(reply, Fault):
        raise CallFailed(reply)
    return reply
