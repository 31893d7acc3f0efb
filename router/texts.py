"""Delivers a batch's texts, such as descriptions, to each group before the protocol steps that refer to them.

A local post carries its texts in the request. Cross-group steps do not, because any router or recovery worker may
repeat them. Each group therefore receives the texts once and keeps them for later steps.
"""

import asyncio

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.step_record import StepRecord
from engine.core.records import Words
from engine.rpc.faults import CallFailed
from engine.rpc.steps import Replies, SentAs, reserves
from engine.rpc.texts import GroupTexts, Texts, needed
from router.cross_group.general_driver import SenderOf
from router.cross_group.step_sender import Sender


class CarriedTexts:
    """Sends the texts of one batch to the groups that need them."""

    def __init__(self, groups: GroupTexts, texts: Texts) -> None:
        self._groups, self._texts = groups, texts
        self._ahead: dict[int, asyncio.Task[None]] = {}

    def begin(self, words: Words, homes: npt.NDArray[np.uint16], deadline_s: float) -> None:
        """Start sending texts to all groups of the cross-group rows concurrently. A failed send is retried when it is
        needed.

        `transfers` has shape (n, 16). `homes`, shape (n, 2), holds the home groups of their accounts.
        """
        is_cross_group = homes[:, 0] != homes[:, 1]
        for group in np.unique(homes[is_cross_group]).tolist():
            rows = words[is_cross_group & (homes == group).any(axis=1)]
            self._ahead[group] = asyncio.create_task(self._try(group, rows, deadline_s))

    def senders(self, sender_of: SenderOf) -> SenderOf:
        """Wrap a sender lookup so that each sender delivers the required texts before its steps."""
        return lambda group: _TextsFirst(self, sender_of(group))

    async def bring(self, group: int, record: StepRecord, deadline_s: float) -> None:
        """Make sure that `group` has the texts to which the steps refer. Raises `CallFailed`."""
        texts = needed(record.rows, self._texts)
        if self._groups.unknown(group, texts) and group in self._ahead:
            await asyncio.wait((self._ahead[group],))
        if missing := self._groups.unknown(group, texts):
            await self._groups.keep(group, missing, deadline_s, frees=not reserves(record))

    async def _try(self, group: int, rows: Words, deadline_s: float) -> None:
        try:
            if missing := self._groups.unknown(group, needed(rows, self._texts)):
                await self._groups.keep(group, missing, deadline_s)
        except CallFailed:
            return


class _TextsFirst:
    """A step sender that delivers one batch's texts to its group before sending steps."""

    def __init__(self, texts: CarriedTexts, sender: Sender) -> None:
        self._texts, self._sender = texts, sender
        self.group = sender.group

    async def ask(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Deliver the texts, and then send the steps once."""
        await self._texts.bring(self.group, record, deadline_s)
        return await self._sender.ask(record, sent_as, deadline_s)

    async def insist(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """Deliver the texts, and then send the steps with retries."""
        await self._texts.bring(self.group, record, deadline_s)
        return await self._sender.insist(record, sent_as, deadline_s)
