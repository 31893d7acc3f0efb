"""Texts on their way to groups, ahead of steps whose rows refer to them.

What lies in one group whole takes its texts along. Steps between groups come by many ways, and are repeated by many: so
each group that a batch touches is given the texts once, and has them for whoever comes later.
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
    """The texts of one batch."""

    def __init__(self, groups: GroupTexts, texts: Texts) -> None:
        self._groups, self._texts = groups, texts
        self._ahead: dict[int, asyncio.Task[None]] = {}

    def begin(self, words: Words, homes: npt.NDArray[np.uint16], deadline_s: float) -> None:
        """Give them to the groups that rows, shape (n, 16), lie between, all at once; `homes`, shape (n, 2): of their
        accounts. What fails is tried again once it is needed."""
        between = homes[:, 0] != homes[:, 1]
        for group in np.unique(homes[between]).tolist():
            rows = words[between & (homes == group).any(axis=1)]
            self._ahead[group] = asyncio.create_task(self._try(group, rows, deadline_s))

    def senders(self, sender_of: SenderOf) -> SenderOf:
        """Return the ways to the groups on which texts go first."""
        return lambda group: _TextsFirst(self, sender_of(group))

    async def bring(self, group: int, record: StepRecord, deadline_s: float) -> None:
        """Return once a group has what steps refer to; raises `CallFailed`."""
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
    """The way to one group for the steps of one batch."""

    def __init__(self, texts: CarriedTexts, sender: Sender) -> None:
        self._texts, self._sender = texts, sender
        self.group = sender.group

    async def ask(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """As `StepSender.ask`."""
        await self._texts.bring(self.group, record, deadline_s)
        return await self._sender.ask(record, sent_as, deadline_s)

    async def insist(self, record: StepRecord, sent_as: SentAs, deadline_s: float) -> Replies:
        """As `StepSender.insist`."""
        await self._texts.bring(self.group, record, deadline_s)
        return await self._sender.insist(record, sent_as, deadline_s)
