"""Logs the entries of annotations in this group and, through PeerService.LogAnnotations, in other groups."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeAlias, cast

import msgspec

from engine.core.annotations import (
    AnnotationPayload,
    AnnotationResults,
    ChangeOutcome,
    Entry,
    IdBinding,
    Receipt,
    StateCopy,
    list_texts,
)
from engine.core.formats.annotation_pairs import is_sealed
from engine.core.formats.log_record import TENANT_RULES
from engine.peer.v1.peer_service_pb2 import LogAnnotationsRequest, LogAnnotationsResponse
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Logged,
    Reason,
    after_unknown,
    deadline_passed,
    unavailable,
    unreadable,
)
from engine.rpc.groups.group_client import GroupClient
from engine.service.pipeline.write import Caller
from engine.service.replica_core import ReplicaCore

LOG_ANNOTATIONS: Final = "/engine.peer.v1.PeerService/LogAnnotations"
RECORD_ENTRIES_MAX: Final = 64
"""The most entries in one log record, so that applying it delays payments by only a few milliseconds."""
RECORDS_IN_FLIGHT_MAX: Final = 2
"""The most records that are proposed at a time, so that payments keep most of the log's window."""
KEY_WAIT_S_MAX: Final = 2.0
KEY_POLL_INTERVAL_S: Final = 0.01

PeerEntry: TypeAlias = IdBinding | StateCopy
_decode_peer_entries: Final = msgspec.msgpack.Decoder(list[PeerEntry]).decode
_TIMED_OUT: Final = deadline_passed(
    "the deadline passed before the change was confirmed; retry with the same ids", logged=Logged.UNKNOWN
)
_NO_KEY_TREE: Final = unavailable(
    Reason.NOT_READY,
    "the key for the annotations has not arrived yet; retry, and check that the replicas of all groups reach each "
    "other's gRPC addresses",
)


class AnnotationLog:
    """Writes ANNOTATIONS records for a group's leader. Use it only on the event loop. Methods raise `CallFailed`."""

    def __init__(self, replica: ReplicaCore) -> None:
        self._replica, self._window = replica, asyncio.Semaphore(RECORDS_IN_FLIGHT_MAX)
        self._get_client: Callable[[int], GroupClient] | None = None

    def connect(self, get_client: Callable[[int], GroupClient]) -> None:
        """Set the function that returns the client for another group's leader."""
        self._get_client = get_client

    async def require_ready(self, deadline_s: float) -> None:
        """Check that this replica leads a group that may log annotations."""
        replica = self._replica
        await replica.wait_for_accounts(deadline_s)
        replica.settings()
        replica.require_leader()

    async def log(
        self, entries: Sequence[Entry], caller: Caller, deadline_s: float
    ) -> tuple[int, list[tuple[Receipt, bool]]]:
        """Log and apply entries in this group, and return the last log index and `AnnotationResults.receipts`."""
        log_index, receipts = 0, list[tuple[Receipt, bool]]()
        # A copy is not logged before the time of its change, so that a restore to any time has the change of each copy.
        not_before_ns = max((entry.state.changed_ns for entry in entries if isinstance(entry, StateCopy)), default=0)
        needs_newer_rules = any(type(entry) is StateCopy or any(map(is_sealed, list_texts(entry))) for entry in entries)
        version = None if needs_newer_rules else TENANT_RULES
        try:
            async with asyncio.timeout_at(deadline_s):
                for start in range(0, len(entries), RECORD_ENTRIES_MAX):
                    part = list(entries[start : start + RECORD_ENTRIES_MAX])
                    payload = msgspec.msgpack.encode(AnnotationPayload(caller.identity, part))
                    async with self._window:
                        log_index, results = await self._replica.pipeline.log_annotations(
                            payload, caller, not_before_ns, version
                        )
                    receipts += cast(AnnotationResults, results).receipts
        except TimeoutError:
            raise CallFailed(_TIMED_OUT) from None
        except CallFailed as error:
            raise CallFailed(after_unknown(error.fault) if log_index else error.fault) from error
        return log_index, receipts

    async def send(
        self, entries_by_group: Mapping[int, Sequence[PeerEntry]], epoch: int, deadline_s: float
    ) -> dict[int, LogAnnotationsResponse | Fault]:
        """Log entries in the other groups that the placement `epoch` selects, and return each response or fault."""
        calls = (self._send_to(group, entries, epoch, deadline_s) for group, entries in entries_by_group.items())
        return dict(zip(entries_by_group, await asyncio.gather(*calls), strict=True))

    async def wait_for_key_tree(self, groups: Sequence[int], key_tree: bytes, epoch: int, deadline_s: float) -> None:
        """Wait until other groups have a key tree."""
        calls = (self._send_to(group, [], epoch, deadline_s, key_tree) for group in groups)
        for response in await asyncio.gather(*calls):
            if isinstance(response, Fault):
                raise CallFailed(response._replace(logged=Logged.NO))

    async def serve_peer(self, request: LogAnnotationsRequest, deadline_s: float) -> LogAnnotationsResponse:
        """Log the entries that another group's leader has sent."""
        try:
            entries = _decode_peer_entries(request.entries)
        except msgspec.MsgspecError as error:
            raise CallFailed(unreadable("list of annotation entries")) from error
        await self.require_ready(deadline_s)
        if request.key_tree:
            await self._wait_for_tree(request.key_tree, deadline_s)
        log_index, receipts = await self.log(entries, Caller("", 1, epoch=request.placement_epoch), deadline_s)
        conflicts = [
            index for index, (receipt, _) in enumerate(receipts) if receipt.outcome is ChangeOutcome.ID_CONFLICT
        ]
        return LogAnnotationsResponse(conflicts=conflicts, log_index=log_index, has_key_tree=bool(request.key_tree))

    async def _wait_for_tree(self, key_tree: bytes, deadline_s: float) -> None:
        loop = asyncio.get_running_loop()
        until_s = min(deadline_s, loop.time() + KEY_WAIT_S_MAX)
        while key_tree not in self._replica.machine.store.keys.ring.trees:
            if loop.time() + KEY_POLL_INTERVAL_S >= until_s:
                raise CallFailed(_NO_KEY_TREE)
            await asyncio.sleep(KEY_POLL_INTERVAL_S)

    async def _send_to(
        self, group: int, entries: Sequence[PeerEntry], epoch: int, deadline_s: float, key_tree: bytes = b""
    ) -> LogAnnotationsResponse | Fault:
        if self._get_client is None:
            return unavailable(Reason.NOT_READY, "this replica has no connections to other groups yet; retry")
        request = LogAnnotationsRequest(
            cluster_id=self._replica.identity.config.cluster_id,
            group=group,
            placement_epoch=epoch,
            entries=msgspec.msgpack.encode(entries),
            key_tree=key_tree,
        )
        try:
            data = await self._get_client(group).call(LOG_ANNOTATIONS, request.SerializeToString(), deadline_s)
        except CallFailed as error:
            return _explain_peer_fault(group, error.fault)
        return LogAnnotationsResponse.FromString(data)


def _explain_peer_fault(group: int, fault: Fault) -> Fault:
    """Return another group's fault in a form that does not make this group's caller look for another leader."""
    message = f"group {group} did not confirm its part of the change ({fault.message})"
    return unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=group)
