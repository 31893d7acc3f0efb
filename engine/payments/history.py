"""Sums up the commits, releases, adjustments and refunds of a payment, including those from PostTransfers.

A `HistoryBuilder` reads each dependent transfer once. A leader keeps the builders of long histories, so that a read
costs the same after any number of changes.

A group accounts only for the transfers that it coordinates, because it may not know the amounts of the others. It lists
such a transfer as *foreign*, and the reader continues at that transfer's coordinator.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Protocol

import msgspec

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.payments.results import sum_legs
from engine.payments.stored_legs import Leg
from postingengine.common.rows import Kind


class Commit(msgspec.Struct, array_like=True, gc=False):
    """A commit or a post that a refund can reverse. Its amounts are in minor units."""

    id: bytes
    moved: int
    reversed: int
    reference: bytes
    reference_text: str

    @classmethod
    def from_leg(cls, leg: Leg) -> Commit:
        """Return a successful commit or post."""
        return cls(leg.id, leg.moved, leg.reversed or 0, leg.reference, leg.reference_text)

    @property
    def left(self) -> int:
        """The amount that is not reversed yet."""
        return self.moved - self.reversed


class CommitTotals(msgspec.Struct, array_like=True):
    """The commits of one reservation."""

    moved: int
    reversed: int
    count: int
    latest: list[Commit]
    """The latest commits that have something left, newest first. If none has, it holds the latest commit."""

    @property
    def left(self) -> int:
        """The amount that is not reversed yet."""
        return self.moved - self.reversed


class ChangeSummary(msgspec.Struct, array_like=True, gc=False):
    """A later request that has taken effect on a payment."""

    id: bytes
    kind: int
    amount: int
    timestamp: int


class ForeignTransfer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A dependent transfer that another group coordinates. It may have been refused."""

    id: bytes
    coordinator: int
    leg: int
    """The index of the payment's leg that the transfer depends on."""


class History(msgspec.Struct, array_like=True):
    """The later requests of a payment."""

    commits: list[CommitTotals | None]
    """The commits of each leg, or None for a leg without any."""
    changes: list[ChangeSummary]
    """The first requests, oldest first."""
    foreign: list[ForeignTransfer]


class DependentSource(Protocol):
    """The reads behind a history. Each raises `CallFailed`."""

    async def find_dependents(self, original_ids: bytes) -> list[bytes]:
        """Return the ids of the transfers that may depend on some concatenated ids, and that are not known yet."""

    async def look_up(self, ids: Sequence[bytes]) -> list[Leg]:
        """Return the stored transfers with these ids."""

    async def read_chain(self, id: bytes) -> list[Leg]:
        """Return the legs of a transfer's chain."""


def summarize_change(first_leg: Leg, own_legs: Sequence[Leg]) -> ChangeSummary:
    """Describe a request by its first leg, and by those of its legs that have changed the payment."""
    kinds = [leg.kind for leg in own_legs]
    amount = sum_legs([(leg.kind, leg.debit, leg.credit, leg.moved) for leg in own_legs])
    return ChangeSummary(first_leg.id, Kind.COMMIT if Kind.COMMIT in kinds else kinds[0], amount, first_leg.timestamp)


class HistoryBuilder:
    """Holds the history of one payment as far as it has been read."""

    def __init__(self, legs: Sequence[Leg], changes_max: int, group: int | None) -> None:
        """Describe up to `changes_max` requests. With `group`, other coordinators' transfers are foreign."""
        self._changes_max, self._group = changes_max, group
        kinds = (Kind.POST, Kind.RESERVE, Kind.COMMIT) if changes_max else (Kind.RESERVE,)
        originals = [(leg.id, index) for index, leg in enumerate(legs) if leg.kind in kinds]
        self._leg_indexes = {id: index for id, index in originals if legs[index].ledger == legs[0].ledger}
        """For each original transfer, the index of the payment's leg that it is or that it commits."""
        self._original_ids = bytearray().join(self._leg_indexes)
        self._seen_ids, self._commits = set[bytes](), dict[bytes, Commit]()
        self._totals: list[CommitTotals | None] = [None] * len(legs)
        self._refundable = [dict[bytes, Commit]() for _ in legs]
        self._changes, self._foreign = list[ChangeSummary](), list[ForeignTransfer]()

    def __len__(self) -> int:
        """Return the number of dependent transfers that have been read."""
        return len(self._seen_ids)

    async def advance(self, source: DependentSource) -> None:
        """Add the dependent transfers that `source` reports. Nothing changes if a read fails or is cancelled."""
        if not self._leg_indexes:
            return
        dependents = await self._read_dependents(source, bytes(self._original_ids))
        dependents = [leg for leg in dependents if leg.followed in self._leg_indexes]
        commits = {leg.id: leg for leg in dependents if leg.kind == Kind.COMMIT and self._is_own_effect(leg)}
        reversed_ids = {leg.followed: None for leg in dependents if leg.followed in self._commits}
        reversed_commits = await source.look_up(list(reversed_ids)) if reversed_ids else []
        wants_changes = len(self._changes) < self._changes_max
        if wants_changes and (ids := b"".join([id for id, leg in commits.items() if leg.reversed != 0])):
            reversals = await self._read_dependents(source, ids)
            dependents += (leg for leg in reversals if leg.followed in commits)
        dependents = sorted({leg.id: leg for leg in dependents}.values(), key=lambda leg: leg.timestamp)
        self._changes += await self._describe_changes(source, list(filter(self._is_own_effect, dependents)))
        self._seen_ids.update(leg.id for leg in dependents)
        for leg in sorted(commits.values(), key=lambda leg: leg.timestamp):
            self._add_commit(leg)
        for leg in reversed_commits:
            self._set_reversed(leg)
        for leg in dependents:
            if not self._is_own(leg) and (leg.kind == Kind.COMMIT or wants_changes):
                self._foreign.append(ForeignTransfer(leg.id, leg.coordinator, self._leg_indexes[leg.followed]))

    def summarize(self, commits_max: int) -> History:
        """Return the history, with up to `commits_max` commits per leg, and no more than one chain could reverse."""
        commits, room = list[CommitTotals | None](), BATCH_TRANSFERS_MAX
        for totals, refundable in zip(self._totals, self._refundable, strict=True):
            latest = list(islice(reversed(refundable.values()), min(commits_max, room)))
            room -= len(latest)
            commits.append(
                totals and CommitTotals(totals.moved, totals.reversed, totals.count, latest or totals.latest[:])
            )
        return History(commits, self._changes[:], self._foreign[:])

    def _is_own(self, leg: Leg) -> bool:
        return self._group in (None, leg.coordinator)

    def _is_own_effect(self, leg: Leg) -> bool:
        return leg.is_posted and self._is_own(leg)

    async def _read_dependents(self, source: DependentSource, original_ids: bytes) -> list[Leg]:
        ids = [id for id in await source.find_dependents(original_ids) if id not in self._seen_ids]
        return await source.look_up(ids) if ids else []

    async def _describe_changes(self, source: DependentSource, dependents: Sequence[Leg]) -> list[ChangeSummary]:
        changes, waiting = list[ChangeSummary](), {leg.id: leg for leg in dependents}
        for leg in dependents:
            if len(self._changes) + len(changes) >= self._changes_max:
                break
            if leg.id in waiting:
                chain = await source.read_chain(leg.id) if leg.is_in_chain else [leg]
                own_legs = [waiting.pop(other.id) for other in chain if other.id in waiting]
                changes.append(summarize_change(chain[0], own_legs))
        return changes

    def _add_commit(self, leg: Leg) -> None:
        index = self._leg_indexes[leg.id] = self._leg_indexes[leg.followed]
        self._original_ids += leg.id
        commit = self._commits[leg.id] = Commit.from_leg(leg)
        totals = self._totals[index] or CommitTotals(0, 0, 0, [])
        self._totals[index] = CommitTotals(
            totals.moved + commit.moved, totals.reversed + commit.reversed, totals.count + 1, [commit]
        )
        if commit.left:
            self._refundable[index][leg.id] = commit

    def _set_reversed(self, leg: Leg) -> None:
        commit, index = self._commits[leg.id], self._leg_indexes[leg.id]
        if totals := self._totals[index]:
            totals.reversed += (leg.reversed or 0) - commit.reversed
        commit.reversed = leg.reversed or 0
        if not commit.left:
            self._refundable[index].pop(leg.id, None)
