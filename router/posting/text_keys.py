"""A router's part of `engine.messages.opaque_keys`: whether the groups accept such keys, and which keys they store."""

import asyncio
from collections import defaultdict
from itertools import batched
from typing import Final

import msgspec
import numpy as np

from engine.commit_driver.items import AccountFlagsItem, Origin
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.steps import ANY_PLACEMENT, StepRequestOptions
from engine.core.formats.records import ID, Words
from engine.core.outcomes import FIRST_CONFLICT, LAST_CONFLICT
from engine.messages.batch import Batch
from engine.messages.opaque_keys import LOOKUP_IDS_MAX, StoredKey, choose_keys, mask_doubtful, plan_second_attempt
from engine.messages.responses import Results
from engine.peer.v1.peer_service_pb2 import ReadTextKeysRequest, ReadTextKeysResponse
from engine.rpc.faults import CallFailed, Fault, Reason, after_unknown
from engine.upgrade_gate.levels import LEVEL_13
from router.directory import ClusterDirectory
from router.posting.batch import Posting
from router.posting.classify import RowIndexes, expand_to_chains, locate_homes

READ_TEXT_KEYS: Final = "/engine.peer.v1.PeerService/ReadTextKeys"
PROBE_INTERVAL_S: Final = 1.0
PROBE_S_MAX: Final = 0.5
_ANY_ACCOUNT: Final = b"\x01" * 16
_decode_keys: Final = msgspec.msgpack.Decoder(list[StoredKey | None]).decode


class TextKeys:
    """Queries the groups of one router. Use it only on the event loop."""

    def __init__(self, directory: ClusterDirectory, lanes: Lanes) -> None:
        self._directory, self._lanes, self._next_probe_s = directory, lanes, 0.0
        self.probe: asyncio.Task[None] | None = None
        """The running query of the groups' format levels. Every batch waits for it, so that none overtakes another."""

    @property
    def may_be_opaque(self) -> bool:
        """Whether no group has reported a format level that rules out opaque keys."""
        return all(self._lanes[group].sender.gate.may_allow(LEVEL_13) for group in self._directory.placement.groups)

    async def choose(self, batch: Batch) -> Batch:
        """Return a batch with the keys under which its texts must be posted."""
        if batch.texts:
            self._start_probe()
        if self.probe is not None:
            await asyncio.shield(self.probe)
        return choose_keys(batch) if batch.texts and self.may_be_opaque else batch

    def _start_probe(self) -> None:
        """Query the responsive groups that are not known to accept opaque keys, at most once per interval."""
        if self.probe is not None or (now_s := asyncio.get_running_loop().time()) < self._next_probe_s:
            return
        groups = [
            group
            for group in self._directory.placement.groups
            if not (self._lanes[group].sender.gate.allows(LEVEL_13) or self._directory.client(group).is_unresponsive)
        ]
        if groups:
            self._next_probe_s = now_s + PROBE_INTERVAL_S
            self.probe = asyncio.create_task(self._query_levels(groups, now_s + PROBE_S_MAX))

    async def _query_levels(self, groups: list[int], until_s: float) -> None:
        """Look up any account in each group, because the response to a combined request reports the group's level."""
        origin = Origin(StepRequestOptions((), ANY_PLACEMENT), until_s)
        items = {group: AccountFlagsItem(origin, [_ANY_ACCOUNT]) for group in groups}
        try:
            for group, item in items.items():
                self._lanes[group].put(item)
            await asyncio.wait([item.ended for item in items.values()], timeout=PROBE_S_MAX)
        finally:
            self.probe = None

    async def compare(self, posting: Posting, sent: Batch) -> None:
        """Do steps 3 and 4 of `engine.messages.opaque_keys` for a posting that was made from `sent`."""
        rows, results = posting.batch.words, posting.build_response().results
        if not len(items := np.flatnonzero(mask_doubtful(sent, rows, results))):
            return
        posting.has_doubtful_texts = True
        stored_keys, faults = await self._look_up(rows, results, items, posting.deadline_s)
        for item, fault in list(faults.items()):
            faults |= dict.fromkeys(expand_to_chains(rows, np.array([item])).tolist(), fault)
        stored_keys = {item: stored for item, stored in stored_keys.items() if item not in faults}
        second = plan_second_attempt(sent, rows, results, stored_keys, may_be_opaque=self.may_be_opaque)
        for item in faults.keys() - posting.faults.keys():
            posting.give_up(np.array([item]), after_unknown(faults[item]))
        if second is not None:
            posting.replace_keys(second.items, second.rows, second.texts)

    async def _look_up(
        self, rows: Words, results: Results, items: RowIndexes, deadline_s: float
    ) -> tuple[dict[int, StoredKey | None], dict[int, Fault]]:
        """Return the stored keys of some rows, shape (n, 16), by index, and the faults of those that stay unknown.

        A result names the group that stores its transfer, unless it is a conflict with an id claim.
        """
        homes, items_by_group = (
            locate_homes(rows[items], self._directory.placement)[0],
            defaultdict[int, list[int]](list),
        )
        groups_by_item = dict[int, list[int]]()
        for item, own_homes in zip(items.tolist(), homes.tolist(), strict=True):
            group, is_conflict = (
                results["group"].item(item),
                FIRST_CONFLICT <= results["outcome"][item] <= LAST_CONFLICT,
            )
            groups_by_item[item] = list(dict.fromkeys([*[group] * bool(group), *own_homes])) if is_conflict else [group]
            for group in groups_by_item[item]:
                items_by_group[group].append(item)
        calls = (self._read(group, rows, own_items, deadline_s) for group, own_items in items_by_group.items())
        responses = dict(zip(items_by_group, await asyncio.gather(*calls), strict=True))
        keys, faults = dict[int, StoredKey | None](), dict[int, Fault]()
        for item, groups in groups_by_item.items():
            answers = [response for group in groups if (response := responses[group][item]) is not None]
            if stored := next((answer for answer in answers if isinstance(answer, StoredKey)), None):
                keys[item] = stored
            elif fault := next((answer for answer in answers if isinstance(answer, Fault)), None):
                faults[item] = fault
            else:
                keys[item] = None
        return keys, faults

    async def _read(
        self, group: int, rows: Words, items: list[int], deadline_s: float
    ) -> dict[int, StoredKey | Fault | None]:
        keys = list[StoredKey | Fault | None]()
        try:
            for part in batched(items, LOOKUP_IDS_MAX, strict=False):
                ids = rows[list(part), ID : ID + 2].tobytes()
                request = ReadTextKeysRequest(cluster_id=self._directory.config.cluster_id, group=group, ids=ids)
                data = await self._directory.client(group).call(READ_TEXT_KEYS, request.SerializeToString(), deadline_s)
                keys += _decode_keys(ReadTextKeysResponse.FromString(data).keys)
        except CallFailed as error:  # A leader of release 0.5.0 does not know the call, and stores only hashes.
            return dict.fromkeys(items, None if error.fault.reason == Reason.CALL_UNKNOWN else error.fault)
        return dict(zip(items, keys, strict=True))
