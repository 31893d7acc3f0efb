"""Sends a key ring in pages of `AdminService.ReadJournal`, to other replicas and to backups."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from engine.storage.erasure.key_ring import KeyRing
from postingengine.v1.admin_service_pb2 import KeyRingPage, KeyRingRequest, ReadJournalRequest, ReadJournalResponse

PAGE_BYTES_MAX: Final = 3 << 20


def build_page(ring: KeyRing, request: KeyRingRequest) -> KeyRingPage:
    """Describe a ring, and add the requested part of what the caller is missing."""
    page = KeyRingPage(fingerprint=ring.fingerprint, trees=list(ring.trees))
    if ring.trees and request.fingerprint != ring.fingerprint:
        data = ring.encode_difference(frozenset(request.trees), frozenset((request.fingerprint, request.merged)))
        page.data, page.total_bytes = data[request.skip_bytes : request.skip_bytes + PAGE_BYTES_MAX], len(data)
    return page


async def fetch_ring(
    read_journal: Callable[[bytes], Awaitable[bytes]], cluster_id: str, group: int, request: KeyRingRequest
) -> tuple[KeyRingPage, KeyRing]:
    """Return a replica's first page and the part of its ring that the sender of `request` is missing.

    `read_journal` sends a serialized request to that replica. Raises its errors, or `KeyRingDamaged`, which also occurs
    if the ring changes between two pages.
    """
    message = ReadJournalRequest(cluster_id=cluster_id, group=group, keys=request)
    pages = list[KeyRingPage]()
    while not pages or (pages[-1].data and message.keys.skip_bytes < pages[0].total_bytes):
        pages.append(ReadJournalResponse.FromString(await read_journal(message.SerializeToString())).keys)
        message.keys.skip_bytes += len(pages[-1].data)
    data = b"".join(page.data for page in pages)
    return pages[0], await asyncio.to_thread(KeyRing.decode, data) if data else KeyRing()
