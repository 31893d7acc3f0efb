"""Fills a router's table of rounds with one call, and lists its requests."""

import numpy as np

from engine.core.cross_group.rounds.planning import NO_CLAIM, plan_transactions, start_transactions
from engine.core.cross_group.rounds.requests import RequestKind, sort_due_work
from engine.core.cross_group.rounds.table import allocate_table
from engine.core.formats.records import as_words

ABORT_NS = 77_000
CALLS = np.array([[0, ABORT_NS]])


def fill_table(packed, sides, *, uses_runs, chain_groups_max=16, claim_groups=None):
    """Return a table whose transactions have their first phases."""
    table = allocate_table(as_words(packed), np.array(sides, np.uint16))
    claim_groups = np.array(claim_groups or [NO_CLAIM] * len(sides))
    plan_transactions(*table[:4], 0, claim_groups, 0, chain_groups_max)
    start_transactions(*table[:5], 0, len(sides), uses_runs, True)
    return table


def take_requests(table):
    """Return the kind, the group and the sends of each request that is due."""
    requests, sends = sort_due_work(table.sides, table.entries, table.roles, CALLS, 0, len(table.rows), 8, 1 << 20)
    starts = [0, *requests[:, 2].tolist()]
    return [
        (RequestKind(kind), group, sends[start:end])
        for start, (kind, group, end, _) in zip(starts, requests.tolist(), strict=False)
    ]
