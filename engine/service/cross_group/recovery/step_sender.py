"""Sends the recovery worker's steps through the lanes that routers use (`engine.commit_driver`).

Each step is sent once, because the next scan repeats it. An unresponsive group gets only a few probes until it
responds, so that its transactions delay no others.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Final, TypeAlias

from engine.commit_driver.items import Origin, StepItem, needs_texts, select_texts
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.sender import StepFailpoints, may_be_item_specific
from engine.commit_driver.steps import ANY_PLACEMENT, StepRequestOptions
from engine.core.caller_names import name_recovery_worker
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_responses import IN_DOUBT, StepReply
from engine.core.formats.records import as_words
from engine.core.formats.texts import list_text_keys
from engine.core.outcomes import Outcome
from engine.failpoints import Failpoint
from engine.messages.texts import Texts
from engine.pacing.waits import AdaptiveTimeout
from engine.rpc.faults import INTERNAL_ERROR, WITHDRAWAL_REASONS, CallFailed, Fault, Reason
from engine.rpc.groups.group_client import CALLER_KEY, GroupClient, plan_metadata

LOG: Final = logging.getLogger(__name__)

STEP_TIMEOUT_S: Final = 2.0
"""The shortest timeout of a step. It grows for slow groups."""
PROBE_COMMANDS_MAX: Final = 16
"""The most prepares, and the most other steps, that may be in flight to an unresponsive group."""
RETRY_ATTEMPT_NUMBER: Final = 2
"""Marks the steps as retries, because a router has usually logged some of them."""
CACHED_ORIGINS_MAX: Final = 1024
_FAILPOINTS: Final = StepFailpoints(
    dict.fromkeys(Step, Failpoint.COURIER_BEFORE_SENT), dict.fromkeys(Step, Failpoint.COURIER_AFTER_SENT)
)
_MUST_WITHDRAW: Final = StepReply(None, IN_DOUBT, Outcome.CHAIN_ABORTED)
"""The response that makes the worker withdraw a transaction, which then has no outcome until its caller retries."""

OnReply: TypeAlias = Callable[[StepCommand, StepReply | None], None]
"""Receives a step and its response, or None if the step failed."""


@lru_cache(CACHED_ORIGINS_MAX)
def _build_origin(name: str, plan_flags: int) -> Origin:
    metadata = (CALLER_KEY, name), *plan_metadata(plan_flags)
    origin = Origin(StepRequestOptions(metadata, ANY_PLACEMENT, RETRY_ATTEMPT_NUMBER), 0.0)
    origin.can_combine = False  # Only a request that waits for a recall learns that a bucket stays short.
    return origin


class RecoveryStepSender:
    """Sends steps on behalf of one group, and tracks which groups respond. Use it only on the event loop."""

    def __init__(
        self,
        group: int,
        cluster_id: str,
        client_of: Callable[[int], GroupClient],
        read_texts: Callable[[list[bytes]], Awaitable[Texts]],
    ) -> None:
        """`client_of` must also serve `group` itself. `read_texts` reads that group's stored texts by their keys."""
        self._group, self._read_texts, self._lanes = group, read_texts, Lanes(client_of, cluster_id, _FAILPOINTS)
        self._timeouts = defaultdict[int, AdaptiveTimeout](AdaptiveTimeout)
        self._in_flight = Counter[tuple[int, bool]]()
        self._awaiting_texts: list[StepItem] = []
        self._last_faults: dict[int, Fault] = {}
        self._is_closed = False
        self.unresponsive_groups = set[int]()
        """The groups that did not respond to their latest step."""

    def send(
        self, command: StepCommand, time_ns: int, on_reply: OnReply, caller: str = "", plan_flags: int = 0
    ) -> None:
        """Queue a step. `on_reply` is called once, possibly before returning, unless the sender is closed.

        `caller` has sent the transaction. It is logged with the step, because the transaction's events name it.
        """
        if self._is_closed:
            return
        group, is_prepare, now_s = command.group, command.step is Step.RESERVE, asyncio.get_running_loop().time()
        if group in self.unresponsive_groups and self._in_flight[group, is_prepare] >= PROBE_COMMANDS_MAX:
            on_reply(command, None)
            return
        self._in_flight[group, is_prepare] += 1
        origin = _build_origin(name_recovery_worker(self._group, caller), plan_flags)
        item = StepItem(origin, command, time_ns, partial(self._end, now_s, on_reply), is_open=True)
        item.deadline_s, item.is_retried = now_s + self._timeouts[group].timeout_s(STEP_TIMEOUT_S), False
        item.options = is_prepare  # A group may hold or reject prepares, and must still get the steps that free money.
        try:
            lane = self._lanes[group]
        except CallFailed as error:
            item.receive(error.fault)
            return
        if group != self._group and needs_texts(command) and list_text_keys(as_words(command.transaction.rows)):
            self._awaiting_texts.append(item)
            if len(self._awaiting_texts) == 1:
                lane.sender.spawn(self._send_with_texts())
        else:
            lane.put(item)

    def close(self) -> None:
        """Stop sending and reporting."""
        self._is_closed = True
        self._lanes.close()

    async def _send_with_texts(self) -> None:
        """Queue steps with the texts of their transfers, which a crashed router may not have sent."""
        items, self._awaiting_texts = self._awaiting_texts, []
        transfers = as_words(b"".join(item.command.transaction.rows for item in items))
        try:
            texts = await self._read_texts(list_text_keys(transfers))
        except Exception:  # The transactions must not stay in flight forever.
            LOG.exception(
                "the descriptions and metadata of open cross-group transactions could not be read, which delays "
                "their recovery; if this repeats, report it as a bug"
            )
            for item in items:
                item.receive(INTERNAL_ERROR)
            return
        for item in items:
            item.attach_texts(select_texts(item.command.transaction.rows, texts))
            self._lanes[item.command.group].put(item)

    def _end(self, sent_s: float, on_reply: OnReply, item: StepItem, reply: StepReply | Fault) -> None:
        if self._is_closed:
            return
        group, elapsed_s = item.command.group, asyncio.get_running_loop().time() - sent_s
        self._in_flight[group, item.command.step is Step.RESERVE] -= 1
        if isinstance(reply, Fault) and reply.reason in WITHDRAWAL_REASONS:
            reply = _MUST_WITHDRAW
        if isinstance(reply, StepReply):
            self._timeouts[group].record_response(elapsed_s)
            self.unresponsive_groups.discard(group)
            on_reply(item.command, reply)
        else:
            self._timeouts[group].record_timeout(elapsed_s)
            self._record_fault(group, reply)
            on_reply(item.command, None)

    def _record_fault(self, group: int, fault: Fault) -> None:
        if may_be_item_specific(fault) or fault.reason == Reason.PLACEMENT_STALE:
            self.unresponsive_groups.discard(group)
        else:
            self.unresponsive_groups.add(group)
        if fault.group is None and fault != self._last_faults.get(group):  # The client logs an unreachable group.
            LOG.info("the recovery worker's request to group %d failed: %s", group, fault.message)
        self._last_faults[group] = fault
