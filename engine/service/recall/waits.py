"""Takes one call's underfunded requests through the rounds of a recall, until they have outcomes."""

import asyncio
import math
from collections.abc import Callable, Collection, Coroutine
from typing import Any, Final

from engine.core.split.marks import encode_marks
from engine.host.shared_tasks import join_shared_task
from engine.service.recall.needs import Needs
from engine.service.recall.rounds import SLOW_GROUP_GRACE_S, RoundResult, Rounds, Seat

STALL_S_MIN: Final = 1.0
"""How long a call waits for a judging round before it also tries funding again, because money may have arrived."""
SLOW_FUNDING_S: Final = SLOW_GROUP_GRACE_S + 0.01
"""When a call also joins a judging round, if its first funding round is still waiting for a group."""
PROMPT_ROUNDS_MAX: Final = 3
"""The number of judging rounds without progress after which a call pauses between rounds."""
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 1.0


class RecallWait:
    """The state of one call in a recall. The call must end with `close`. Use it only on the event loop."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds, self._loop = rounds, asyncio.get_running_loop()
        self._funding_seat: Seat | None = None
        self._judging_seat: Seat | None = None
        self._has_tried_funding, self._judged_count = False, 0
        self._stall_s = STALL_S_MIN
        self._join_at_s = self._stalled_at_s = 0.0
        self._slow_funding_at_s = math.inf
        self._lacks_marks = False
        """Whether marks cannot decide the requests, so that a judging round helps only by gathering all money."""
        self.has_gathered_all = False
        """Whether the last retry followed a round that tried to move all of the money to this group."""

    def close(self) -> None:
        """Leave all rounds, and forget the earlier ones. Call this also after some of the requests got outcomes."""
        for seat in (self._funding_seat, self._judging_seat):
            if seat is not None:
                seat.release()
        self._funding_seat = self._judging_seat = None
        self._has_tried_funding, self._judged_count, self._join_at_s = False, 0, 0.0

    async def retry[T](
        self,
        needs: Needs,
        log: Callable[[bytes], Coroutine[Any, Any, T]],
        deadline_s: float,
        unmarked_accounts: Collection[bytes] = (),
    ) -> T | None:
        """Wait for a round that may help, and return the result of `log`, which logs the requests with encoded marks.

        Returns None at `deadline_s` (event loop time). The call then keeps its seats, so that it can go on waiting.
        The marks of `unmarked_accounts` are left out.
        """
        self._lacks_marks = bool(unmarked_accounts)
        # A request has no needs if its bucket was resumed after the kernel had found it paused.
        if (paused_accounts := [account for account, need in needs.items() if need.is_paused]) or not needs:
            self.close()
            self.has_gathered_all = False
            is_resumed = await self._rounds.pauses.wait_until_resumed(paused_accounts, deadline_s)
            return await log(b"") if is_resumed else None
        while (now_s := self._loop.time()) < deadline_s:
            self._take_seats(needs, now_s)
            seats = [seat for seat in (self._judging_seat, self._funding_seat) if seat is not None]
            if not seats:
                await asyncio.sleep(max(min(self._join_at_s, deadline_s) - now_s, 1e-3))
            elif seat := next((seat for seat in seats if seat.result.done()), None):
                if self._finish_round(seat, seat.result.result(), needs):
                    return await _log_in_turn(seat, log, unmarked_accounts)
                seat.release()
            else:
                until_s = min(deadline_s, self._slow_funding_at_s if self._funding_seat else self._stalled_at_s)
                results = [seat.result for seat in seats]
                await asyncio.wait(results, timeout=max(until_s - now_s, 1e-3), return_when=asyncio.FIRST_COMPLETED)
        return None

    def _take_seats(self, needs: Needs, now_s: float) -> None:
        if self._funding_seat is not None:
            if now_s >= self._slow_funding_at_s:
                self._slow_funding_at_s = math.inf
                if self._judging_seat is None and self._rounds.peers.silent_groups:
                    self._join_judging(needs, now_s)
        elif self._judging_seat is not None:
            if now_s >= self._stalled_at_s:
                self._stall_s *= 2
                self._funding_seat, self._stalled_at_s = self._rounds.funding.join(needs), now_s + self._stall_s
        elif not (self._has_tried_funding or _needs_all_groups(needs) or self._rounds.is_judging(needs)):
            self._funding_seat, self._slow_funding_at_s = self._rounds.funding.join(needs), now_s + SLOW_FUNDING_S
        elif now_s >= self._join_at_s:
            self._join_judging(needs, now_s)

    def _join_judging(self, needs: Needs, now_s: float) -> None:
        self._judging_seat = self._rounds.judging.join(needs, is_urgent=self._judged_count > 0 or self._lacks_marks)
        self._stalled_at_s = now_s + self._stall_s

    def _finish_round(self, seat: Seat, result: RoundResult, needs: Needs) -> bool:
        """Record that a round has ended, and return whether the requests should be logged again."""
        self._has_tried_funding, self.has_gathered_all = True, result.has_gathered_all
        if seat is self._funding_seat:
            self._funding_seat = None
        else:
            self._judging_seat, self._judged_count = None, self._judged_count + 1
            if (doublings := self._judged_count - (PROMPT_ROUNDS_MAX if result.marks else 1)) >= 0:
                self._join_at_s = self._loop.time() + min(PAUSE_S_MIN * 2.0 ** min(doublings, 16), PAUSE_S_MAX)
        if self._lacks_marks and result.has_gathered_all:
            return True  # No round has marks while a chain with move legs is open, so a later round cannot help more.
        may_be_funded = result.has_money or result.has_gathered_all
        return bool(result.marks) or (may_be_funded and not all(need.needs_all_groups for need in needs.values()))


def _needs_all_groups(needs: Needs) -> bool:
    return any(need.needs_all_groups for need in needs.values())


async def _log_in_turn[T](
    seat: Seat, log: Callable[[bytes], Coroutine[Any, Any, T]], unmarked_accounts: Collection[bytes]
) -> T:
    """Log requests with a round's marks. The round keeps its turn until they are applied, even if the call ends."""
    marks = (
        mark if seat.has_turn else mark._replace(is_exact=False)
        for mark in seat.result.result().marks
        if mark.account not in unmarked_accounts
    )

    def end(task: asyncio.Task[T]) -> None:
        seat.release()
        if not task.cancelled():
            task.exception()

    seat.is_logging = True
    logging_task = asyncio.create_task(log(encode_marks(marks)))
    logging_task.add_done_callback(end)
    return await join_shared_task(logging_task)
