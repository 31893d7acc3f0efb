"""Faults that only a request on a wrong or second route can reveal."""

from collections.abc import Mapping

import numpy as np
from msgspec.structs import replace

from engine.core.formats.log_record import ISOLATION_RULES
from engine.service.callers import bind_to_placement
from engine.service.pipeline.write import RouteCheck


def _check_only_routers(caller, replica):
    caller = bind_to_placement(caller, replica)
    return caller if caller.is_router else replace(caller, route_check=RouteCheck.NONE)


async def _keep_own_missing_legs(_context, _group, _planner, missing_legs):
    return missing_legs


PLANTED_FAULTS: Mapping[str, Mapping[str, object]] = {
    "node-posts-without-route-check": {
        "engine.service.api.post_requests.bind_to_placement": _check_only_routers,
        # The kernel checks the route of every row, unless its record has older rules.
        "engine.service.pipeline.leader.Pipeline._choose_version": lambda _: ISOLATION_RULES,
    },
    "node-reads-without-other-groups": {"engine.service.callers.needs_other_groups": lambda *_: False},
    "search-misses-new-group": {"engine.service.lookups.require_epoch": lambda *_: None},
    "retried-refund-misses-another-leg": {
        "router.cross_group.original_search._agree_on_missing_legs": _keep_own_missing_legs
    },
    "last-leg-counts-as-retry": {
        "router.cross_group.claims._is_attempt_of": lambda chain, leg, state: (
            chain[leg].tobytes() in state.transaction.rows
        )
    },
    "release-overtakes-capture": {
        "engine.core.routing.batch_dependencies._mask_overtaking": lambda rows, *_: np.zeros(len(rows), np.bool_)
    },
    "buckets-get-no-ranks": {"router.split.split_map.SplitMap.find_rank": lambda *_: 1},
}
"""The replacements that plant each fault, by the dotted name of their target."""
