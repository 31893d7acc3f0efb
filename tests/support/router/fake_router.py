"""A router that posts to in-memory groups over an unreliable network."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from engine.commit_driver.steps import StepRequestOptions
from engine.core.formats.records import Words, as_words
from router.posting.batch import Posting
from router.posting.network import GroupNetwork
from router.posting.state import PostingState
from tests.model.ledger import DEBITS_LIMITED, Account
from tests.simulation.virtual_loop import virtually
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import FakeNetwork, Weather, names_in
from tests.support.router.single_pass import SinglePass

FINE = Weather()
STORM = Weather(lost=0.1, answer_lost=0.1, twice=0.2, late_s_max=0.05)
FUNDS = 1_000
NAMES = {groups: [names_in(at, groups, 4, "account") for at in range(groups)] for groups in (2, 3)}


def world(groups: int = 2, weather: Weather = FINE, seed: int = 1) -> FakeNetwork:
    """Return a fake network with two limited and two unlimited accounts in each group."""
    accounts = {
        (at, name): Account(credits=FUNDS, flags=DEBITS_LIMITED) if number < 2 else Account(credits=FUNDS)
        for at in range(groups)
        for number, name in enumerate(NAMES[groups][at])
    }
    return FakeNetwork(FakeGroups(groups, accounts), seed, weather)


def as_request_rows(packed: bytes) -> Words:
    """Return transfers that are read-only and unaligned, as they are in a request that the router reads in place."""
    return as_words(memoryview(bytes(3) + packed)[3:])


def run[T](work: Coroutine[Any, Any, T]) -> T:
    return virtually(work, to_the_end=True)


async def post(router: GroupNetwork, *rows: bytes, deadline_s: float = 30.0) -> Posting:
    loop = asyncio.get_running_loop()
    return await SinglePass(
        as_request_rows(b"".join(rows)), router, StepRequestOptions((), 1), loop.time() + deadline_s, PostingState()
    ).run()
