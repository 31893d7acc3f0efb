"""Reports the redirects of the route rule (`engine.core.kernel.routes`) to the sender of a request."""

from typing import Final

import numpy as np

from engine.core.outcomes import ResultFlag
from engine.messages.responses import BatchResponse, empty_results
from engine.rpc.faults import FAILED_PRECONDITION, IDS_NOT_CLAIMED, CallFailed, Fault, Reason, with_item_index
from engine.service.callers import build_router_fault
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica

_ANY_REDIRECT: Final = np.uint16(ResultFlag.OFF_ROUTE | ResultFlag.DECIDED_ELSEWHERE)
_BUCKET_MISSING: Final = Fault(
    FAILED_PRECONDITION,
    Reason.BUCKET_MISSING,
    "this group does not have the bucket of a split account yet, or its rank; create the bucket, then retry",
)


def report_redirects(replica: Replica, response: BatchResponse, caller: Caller) -> BatchResponse:
    """Replace the redirects that a sender cannot follow with faults. Raises `CallFailed` if nothing else is left.

    A router has checked its placement by its epoch, so only a claim or a missing bucket or rank can put it off the
    route. It claims the ids first, and then learns of a missing bucket. Any other sender must repeat the request
    through a router.
    """
    flags = ResultFlag.OFF_ROUTE.value if caller.is_router else _ANY_REDIRECT
    if not len(items := np.flatnonzero(response.results["flags"] & flags)):
        return response
    # Clients leave a direct connection only for this reason.
    router_fault = IDS_NOT_CLAIMED if caller.has_unclaimed_ids else _BUCKET_MISSING
    fault = router_fault if caller.is_router else build_router_fault(replica, Reason.PLACEMENT_STALE)
    is_misrouted = not caller.is_shared or (response.results["flags"] & ResultFlag.OFF_ROUTE.value).any()
    if not caller.is_router and is_misrouted and len(items) == len(response.results):
        raise CallFailed(fault)
    results = response.results.copy()
    results[items] = empty_results(1)
    faults = [*response.faults, *(with_item_index(fault, item) for item in items.tolist())]
    return BatchResponse(results, sorted(faults, key=lambda fault: fault.item or 0), response.log_indexes)
