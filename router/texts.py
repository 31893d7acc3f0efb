"""Delivers a batch's descriptions and text references to each group before the two-phase commit steps that use them.

A post to a single group carries these *texts* in the request. Cross-group steps do not, because any router or recovery
worker may repeat them. Each group therefore receives the texts once and keeps them for later steps.

A group refuses metadata until all of its replicas are upgraded. If another group had already prepared the transfer, its
money would stay reserved until the end of the upgrade. No group therefore gets a step with metadata before every group
of that step has accepted metadata once.
"""

import asyncio

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import Words
from engine.core.runs.request import RunRequest
from engine.rpc.faults import CallFailed
from engine.rpc.steps import RunReplies, StepReplies, StepRequestOptions, has_reserve_step
from engine.rpc.texts import GroupTexts, Texts, has_metadata, select_referenced_texts
from router.posting.general_driver import SenderLookup
from router.posting.step_sender import Sender


class BatchTextSender:
    """Sends the descriptions and text references of one batch's transfers to the groups that need them."""

    def __init__(self, groups: GroupTexts, texts: Texts) -> None:
        self._groups, self._texts = groups, texts
        self._early_sends: dict[int, asyncio.Task[None]] = {}

    def start_sending(self, transfers: Words, homes: npt.NDArray[np.uint16], deadline_s: float) -> None:
        """Start sending descriptions and text references to all groups of the cross-group transfers concurrently.

        A failed send is retried when it is needed. `transfers` has shape (n, 16). `homes`, shape (n, 2), holds the home
        groups of their accounts.
        """
        is_cross_group = homes[:, 0] != homes[:, 1]
        for group in np.unique(homes[is_cross_group]).tolist():
            rows = transfers[is_cross_group & (homes == group).any(axis=1)]
            self._early_sends[group] = asyncio.create_task(self._try_send(group, rows, deadline_s))

    def wrap_senders(self, sender_of: SenderLookup) -> SenderLookup:
        """Wrap a sender lookup so that each group gets the descriptions and text references before two-phase commit
        steps.
        """
        return lambda group: _TextsFirstSender(self, sender_of(group))

    async def ensure_delivered(self, group: int, record: StepRecord | RunRequest, deadline_s: float) -> None:
        """Make sure that `group` has the descriptions and text references of the transfers in `record`.

        Raises `CallFailed`.
        """
        texts, frees = select_referenced_texts(record.rows, self._texts), not has_reserve_step(record)
        if not frees and has_metadata(texts):
            for other_group in sorted(set(np.unique(record.sides).tolist()) - self._groups.groups_with_metadata):
                await self._deliver(other_group, texts, deadline_s, frees=False)
        await self._deliver(group, texts, deadline_s, frees=frees)

    async def _deliver(self, group: int, texts: Texts, deadline_s: float, *, frees: bool) -> None:
        if self._groups.select_missing(group, texts) and group in self._early_sends:
            await asyncio.wait((self._early_sends[group],))
        if missing_texts := self._groups.select_missing(group, texts):
            await self._groups.store(group, missing_texts, deadline_s, frees=frees)

    async def _try_send(self, group: int, rows: Words, deadline_s: float) -> None:
        try:
            if missing_texts := self._groups.select_missing(group, select_referenced_texts(rows, self._texts)):
                await self._groups.store(group, missing_texts, deadline_s)
        except CallFailed:
            return


class _TextsFirstSender:
    """A sender of two-phase commit steps that first delivers the batch's descriptions and text references to
    its group.
    """

    def __init__(self, texts: BatchTextSender, sender: Sender) -> None:
        self._texts, self._sender = texts, sender
        self.group = sender.group

    @property
    def accepts_runs(self) -> bool:
        """Whether the wrapped sender's group accepts runs."""
        return self._sender.accepts_runs

    async def send_runs(self, request: RunRequest, sent_as: StepRequestOptions, deadline_s: float) -> RunReplies:
        """Deliver the transfers' descriptions and text references, and then send their runs."""
        await self._texts.ensure_delivered(self.group, request, deadline_s)
        return await self._sender.send_runs(request, sent_as, deadline_s)

    async def send_once(self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> StepReplies:
        """Deliver the transfers' descriptions and text references, and then send the two-phase commit steps once."""
        await self._texts.ensure_delivered(self.group, record, deadline_s)
        return await self._sender.send_once(record, sent_as, deadline_s)

    async def send_with_retries(
        self, record: StepRecord, sent_as: StepRequestOptions, deadline_s: float
    ) -> StepReplies:
        """Deliver the transfers' descriptions and text references, and then send the two-phase commit steps with
        retries.
        """
        await self._texts.ensure_delivered(self.group, record, deadline_s)
        return await self._sender.send_with_retries(record, sent_as, deadline_s)
