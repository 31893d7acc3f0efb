"""Tests that a loaded leader takes one turn at a time, and that a missing response delays it only briefly."""

import asyncio

from engine.pacing.turns import LOADED_ROWS_MAX, LOADED_ROWS_MIN, RUN_S_MAX, Turns
from engine.rpc.read_batches.queue import LOOKUPS, SPACING_S_MAX, WORTHWHILE_READS, Read, ReadQueue
from tests.simulation.virtual_loop import virtually

TURN_S = 0.004
SOON_S = TURN_S / 8


class Leader:
    """Lists the batches that its turns have started."""

    def __init__(self):
        self.are_commits_slow, self.started = False, []
        self.turns = Turns(asyncio.get_running_loop(), lambda: self.are_commits_slow)

    def post(self, name, row_count=LOADED_ROWS_MIN):
        self.turns.request_writes(lambda: self._start(name, row_count))

    def run_round(self, name):
        self.turns.request_round(lambda: self._start(name, LOADED_ROWS_MIN))

    def _start(self, name, row_count):
        self.started.append(name)
        self.turns.open_batch(name, row_count)

    async def take_started(self, after_s=SOON_S):
        await asyncio.sleep(after_s)
        started, self.started = self.started, []
        return "".join(started)


async def start_turn(names="ab", row_count=LOADED_ROWS_MIN, *, are_commits_slow=False, has_rounds=True):
    """Return a leader that has taken several such turns, and has not responded to the batches of the last."""
    leader = Leader()
    leader.are_commits_slow = are_commits_slow
    if has_rounds:
        leader.turns.record_round()
    for _ in range(12):
        for name in names:
            leader.turns.close_batch(name)
        for name in names:
            leader.post(name, row_count)
        assert await leader.take_started(TURN_S) == names
    return leader


def test_loaded_leader_starts_the_next_turn_after_the_last_response():
    async def run():
        leader = await start_turn()
        leader.post("c")
        leader.turns.close_batch("a")
        assert await leader.take_started() == ""
        leader.turns.close_batch("b")
        assert await leader.take_started() == "c"

    virtually(run())


def test_missing_response_delays_the_next_turn_only_briefly():
    async def run():
        leader = await start_turn()
        leader.post("c")
        assert await leader.take_started(RUN_S_MAX) == "c"

    virtually(run())


def test_turns_overlap_unless_the_leader_is_loaded():
    async def run(*arguments, **options):
        leader = await start_turn(*arguments, **options)
        leader.post("c")
        return await leader.take_started(), leader.turns.is_loaded

    for case in (run("ab", 1), run("ab", LOADED_ROWS_MAX), run("a"), run(are_commits_slow=True), run(has_rounds=False)):
        assert virtually(case) == ("c", False)


def test_round_goes_first_but_delays_the_clients_only_once():
    async def run():
        leader = await start_turn()
        leader.post("c")
        leader.run_round("R")
        leader.turns.close_batch("a")
        leader.turns.close_batch("b")
        assert await leader.take_started() == "R"
        leader.run_round("S")
        leader.turns.close_batch("R")
        assert await leader.take_started() == "cS"

    virtually(run())


def test_loaded_leader_spaces_only_small_batches_of_reads():
    async def run(read_count):
        leader, sizes, loop = await start_turn(), [], asyncio.get_running_loop()

        async def serve(reads):
            sizes.append(len(reads))
            for read in reads:
                read.finish(b"")

        queue = ReadQueue(serve, LOOKUPS, turns=leader.turns, spacing_turns=4)
        leader.turns.close_batch("a")
        leader.turns.close_batch("b")
        for _ in range(3):
            queue.submit([Read(b"", loop.time() + 60, (), lambda *_: None) for _ in range(read_count)])
            await asyncio.sleep(SOON_S)
        await asyncio.sleep(SPACING_S_MAX)
        return sizes

    assert virtually(run(1)) == [1, 2]
    assert virtually(run(WORTHWHILE_READS)) == [WORTHWHILE_READS] * 3
