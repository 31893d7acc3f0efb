"""What the router looks things up in: the groups' clients, and the placement as the cluster itself has logged it."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

import grpc
import numpy as np
import numpy.typing as npt

from engine.config import ClusterConfig, initial_settings
from engine.core.placement import slots_of
from engine.core.roles import Roles
from engine.core.settings import FIRST_HASH, Ledger, Settings, SlotRange, group_of_slots
from engine.rpc import faults
from engine.rpc.adaptive_timeout import PATIENCE_S_MAX
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.group_client import GroupClient, client_of
from engine.rpc.security.certificates import Security
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse as Description
from router.fan_out import by_one_placement
from router.replicas import SILENCE_S_MAX, Replicas, now_s, roles_in

# Which group an account belongs to, for whole batches at once (account -> slot -> group).


class Placement:
    """The slots as one epoch of the settings shares them among groups."""

    def __init__(self, settings: Settings) -> None:
        """Raises ValueError unless every slot has exactly one group."""
        self.epoch = settings.placement_epoch
        self.hash_seed = settings.hash_seed
        self.placement_hash = settings.placement_hash
        self.group_of_slot: npt.NDArray[np.uint16] = np.array(group_of_slots(settings), np.uint16)
        """Shape (4096,)."""
        self.groups = sorted(set(self.group_of_slot.tolist()))
        self.single: int | None = self.groups[0] if len(self.groups) == 1 else None
        """The group that owns every slot, if one does: then nothing needs to be placed."""

    def groups_of_ids(self, ids: Sequence[bytes]) -> npt.NDArray[np.uint16]:
        """Return the group of each 16-byte account id, shape (n,); an id of another length goes to the first group,
        which refuses it."""
        joined = b"".join(one if len(one) == 16 else bytes(16) for one in ids)
        words = np.frombuffer(joined, "<u8").reshape(-1, 2).copy()
        slots = slots_of(words, 0, self.hash_seed, self.placement_hash)
        groups: npt.NDArray[np.uint16] = self.group_of_slot[slots]
        groups[[len(one) != 16 for one in ids]] = self.groups[0]
        return groups

    def home_of(self, account: bytes) -> int:
        """Return the group of one account."""
        return int(self.groups_of_ids([account])[0])


REFRESH_S: Final = 5.0

T = TypeVar("T")
logger = logging.getLogger(__name__)


class Directory:
    """Groups and placement. Until a node has sent the logged settings there are the file's, by which accounts of an
    older cluster would go astray: so whoever places accounts waits for a node (`heard`)."""

    def __init__(
        self,
        config: ClusterConfig,
        security: Security | None = None,
        client_to: Callable[..., GroupClient] | None = None,
    ) -> None:
        """Open the channels of every group, by `client_of` or what is given instead; nothing is sent yet."""
        self._client_to, self._security = client_to or client_of, security
        self.config = config
        self.placement = Placement(initial_settings(config))
        self.clients = dict[int, GroupClient]()
        self.know_groups(config)
        self.replicas = Replicas()
        self.roles: Roles | None = None
        """The newest that any node has told; None before one did."""
        self._is_too_old = False
        """Whether it was said that nodes tell of roles that are not known here."""
        self.answered = asyncio.Event()
        """Set once a node has answered."""
        self._refreshing: asyncio.Task[None] | None = None
        self._patient = dict[str, asyncio.Task[Description | None]]()
        """By replica, the one question that stays open when its asker has gone on."""

    def know_groups(self, config: ClusterConfig) -> None:
        """Go by a file that names more groups than before."""
        self.config = config
        for section in config.groups:
            if section.group not in self.clients:
                self.clients[section.group] = self._client_to(config, section, self._security)

    @property
    def groups(self) -> list[int]:
        """The groups that serve, ascending: one that is added does once it has accounts, also where this router's file
        does not name it (`client` says so)."""
        return sorted((self.clients.keys() - self.added) | set(self.placement.groups))

    async def up_to_now(self, deadline_s: float) -> None:
        """As `heard`; where a group is about to get accounts, it may have them since the last look."""
        await self.heard(deadline_s)
        if self.added - set(self.groups):
            await self.refresh()

    @property
    def added(self) -> set[int]:
        """The groups that were not there from the beginning, as far as the cluster's file says so, or lacks them."""
        return {one.group for one in self.config.groups if one.splits is not None} | (
            set(self.placement.groups) - self.clients.keys()
        )

    def source_of(self, group: int) -> int | None:
        """Return the group half of whose accounts a group took over; None if it was there from the beginning. Raises
        as `client` does."""
        self.client(group)
        return next((one.splits for one in self.config.groups if one.group == group), None)

    @property
    def leaders_at(self) -> list[str]:
        """Where replicas take callers' posts while they lead. Only one that leads the whole cluster has the accounts of
        every post."""
        clients = list(self.clients.values())
        return clients[0].callers if len(clients) == 1 else []

    async def close(self) -> None:
        """Close every channel."""
        for task in self._patient.values():
            task.cancel()
        await asyncio.gather(*(client.close() for client in self.clients.values()))

    def client(self, group: int) -> GroupClient:
        """Return a group's client; raises `CallFailed` for a group that this router's file does not name."""
        if group not in self.clients:
            message = f"the router's cluster.yml names no group {group}; bring the file up to date, and reload it"
            raise CallFailed(faults.unavailable(Reason.GROUP_UNKNOWN, message))
        return self.clients[group]

    async def heard(self, deadline_s: float) -> None:
        """Return once a node has sent the logged placement, or at a deadline on the monotonic clock: where no node
        answers, nothing can be sent either."""
        if not self.answered.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.answered.wait(), deadline_s - now_s())

    async def placed(self, work: Callable[[], Awaitable[T]], deadline_s: float) -> T:
        """Do what asks groups, and again by a newer placement where accounts have moved; raises `CallFailed`."""
        await self.heard(deadline_s)
        return await by_one_placement(work, lambda: self.placement.epoch, lambda _: self.refresh(), deadline_s)

    async def keep_fresh(self) -> None:
        """Ask for the logged settings, now and again, until cancelled."""
        while True:
            try:
                await self.refresh()
            except Exception:  # the next answer may be another one, and nobody else would ask
                logger.exception("what nodes say of the cluster could not be taken over")
            await asyncio.sleep(REFRESH_S if self.answered.is_set() else 0.1)

    async def refresh_together(self) -> None:
        """As `refresh`; callers at the same time share one."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.create_task(self.refresh())
        await asyncio.shield(self._refreshing)

    async def refresh(self) -> None:
        """Take over a newer placement if any node has one: all groups are asked at once, and none is waited for once
        one had it."""
        epoch = self.placement.epoch
        asked = [asyncio.create_task(self._described(client)) for client in self.clients.values()]
        try:
            for one in asyncio.as_completed(asked):
                answer = await one
                if answer is not None:
                    self._adopt(answer)
                if self.placement.epoch != epoch:
                    break
        finally:
            for task in asked:
                task.cancel()

    def _adopt(self, answer: Description) -> None:
        if self._has_new_roles(answer):
            self.roles = roles_in(answer)
        if self._has_new_placement(answer):
            try:
                self.placement = Placement(settings_of(answer))
            except ValueError as error:
                logger.warning("a node described slots that do not fit: %s; the old placement stays", error)
                return
            self.answered.set()

    def _is_news(self, answer: Description) -> bool:
        return self._has_new_placement(answer) or self._has_new_roles(answer)

    def _has_new_placement(self, answer: Description) -> bool:
        return not self.answered.is_set() or answer.placement_epoch > self.placement.epoch

    def _has_new_roles(self, answer: Description) -> bool:
        """Those of a later release are none: callers may do what they might before."""
        roles = roles_in(answer)
        if roles is None and not self._is_too_old:
            self._is_too_old = True
            logger.warning("the cluster has roles that this router does not know: upgrade it")
        return roles is not None and (self.roles is None or roles.version > self.roles.version)

    async def _described(self, client: GroupClient) -> Description | None:
        """Return what is news of what a group's replicas say. All are asked at once, and none is waited for once one
        had news: a machine that is gone answers late, and a replica that is behind tells old things."""
        asked_s = now_s()
        asked = [asyncio.create_task(self._ask(client, address)) for address in client.addresses]
        waiting, news = set(asked), None
        try:
            while waiting and news is None:
                _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                answers = [answer for one in asked if one.done() and (answer := one.result()) is not None]
                news = next(filter(self._is_news, answers), None)
        finally:
            for one in waiting:
                one.cancel()
        if any(one.done() and not one.cancelled() and one.result() is not None for one in asked):
            client.silence.answered(is_call=False)
        elif self.answered.is_set():  # else the cluster is only starting
            client.silence.unanswered(asked_s, is_call=False)
        return news

    async def _ask(self, client: GroupClient, address: str) -> Description | None:
        """Ask one replica, and wait for a while: what a slow one says is taken over when it comes."""
        if address in self._patient and not self._patient[address].done():
            return await self._said(client, address, SILENCE_S_MAX)
        asked = self._patient[address] = asyncio.create_task(self._said(client, address, PATIENCE_S_MAX))
        await asyncio.wait({asked}, timeout=SILENCE_S_MAX)
        if asked.done():
            return None if asked.cancelled() else asked.result()
        asked.add_done_callback(partial(self._came_late, client))
        return None

    def _came_late(self, client: GroupClient, asked: "asyncio.Task[Description | None]") -> None:
        if not asked.cancelled() and (answer := asked.result()) is not None:
            client.silence.answered(is_call=False)
            self._adopt(answer)

    async def _said(self, client: GroupClient, address: str, timeout_s: float) -> Description | None:
        """Return what a replica says; it has nothing to say before the group's first record."""
        try:
            answer = await self.replicas.ask(client, address, timeout_s)
        except grpc.aio.AioRpcError:
            return None
        return answer if any(group.slots for group in answer.groups) else None


def settings_of(answer: Description) -> Settings:
    """Read the replicated settings out of a description."""
    return Settings(
        cluster_id=answer.cluster_id,
        hash_seed=answer.hash_seed,
        ledgers=tuple(Ledger(one.ledger, one.code, one.scale) for one in answer.ledgers),
        slots=tuple(SlotRange(group.group, one.first, one.last) for group in answer.groups for one in group.slots),
        placement_epoch=answer.placement_epoch,
        placement_hash=answer.placement_hash or FIRST_HASH,
    )
