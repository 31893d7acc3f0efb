"""Moves the period lock of a simulated cluster, and says which transfers a lock refuses."""

import asyncio
from datetime import date, timedelta
from typing import Final

from chaos.generator.operations import Chain, Lock
from postingengine.v1.admin_service_pb2 import LockPeriodRequest, UnlockPeriodRequest
from tests.checker.caller import ATTEMPT_S, RETRY_PAUSE_S, send
from tests.equality.cluster import Cluster
from tests.equality.play import DATE

FIRST_UNLOCKABLE_DAY: Final = "1970-01-02"


def format_last_day(lock: Lock) -> str:
    """Return the last locked day as the API does, which is the empty text if no day is locked."""
    return str(date.fromisoformat(DATE) - timedelta(lock.days_ago)) if lock.days_ago else ""


async def try_to_move_lock(cluster: Cluster, router: str, lock: Lock) -> bool:
    """Make one attempt to move the lock from any day to that of `lock`, and return whether every group has it."""
    next_day = str(date.fromisoformat(DATE) - timedelta(lock.days_ago - 1)) if lock.days_ago else FIRST_UNLOCKABLE_DAY
    locking = [LockPeriodRequest(date=format_last_day(lock))] if lock.days_ago else []
    for request in (UnlockPeriodRequest(date=next_day), *locking):
        attempt = await send(cluster, router, request, ATTEMPT_S)
        if attempt.fault or attempt.response.settings.unreachable:
            await asyncio.sleep(RETRY_PAUSE_S)
            return False
    return True


def is_locked(chain: Chain, lock: Lock) -> bool:
    """Return whether a lock covers the value date of any of a chain's legs."""
    return any(leg.day <= -lock.days_ago < 0 for leg in chain)
