"""A leader's checks for chain routing, which keep a refusal out of the log if another group could post the same ids.

`router.posting.original_search` describes the protocol. The checks apply only in a group that has buckets.
"""

from functools import partial

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import locate_accounts
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import CREDIT, DEBIT, FLAGS_WORD, FOLLOWED, ID, Words
from engine.core.kernel.accounts import BUCKET
from engine.core.ledger_state import LedgerState
from engine.core.settings import ChainRouting, list_slot_owners
from engine.core.split.bucket_scan import has_dependent_between_buckets
from engine.rpc.checks import spread_over_chains
from engine.service.api.callers import get_chain_routing
from engine.service.api.lookups import run_lookup
from engine.service.replica import Replica
from engine.service.writing.submission import Caller
from engine.storage.batch_loader import BatchLoader
from engine.storage.cross_group.original_lookup import look_up_originals

Mask = npt.NDArray[np.bool_]


async def find_items_to_search(replica: Replica, rows: Words, caller: Caller, deadline_s: float) -> list[int]:
    """Return the indexes of all legs of the new chains whose originals only a router's search can find.

    `rows` holds local transfers, shape (n, 16). Raises `CallFailed` or `MustWait`.
    """
    ledger_state = replica.machine.ledger_state
    if get_chain_routing(replica) is ChainRouting.OFF or not has_dependent_between_buckets(ledger_state.tables, rows):
        return []
    is_dependent = _mask_dependents(rows)
    is_searched = is_dependent & _mask_buckets(ledger_state, rows).all(axis=1)
    if not len(dependents := rows[is_searched]):
        return []
    job = partial(_mask_unknown, replica.machine.loader, dependents, rows[~is_dependent, ID : ID + 2])
    is_unknown = await run_lookup(replica, job, len(dependents), caller, deadline_s, is_linearizable=False)
    is_searched[np.flatnonzero(is_searched)] = is_unknown
    return [int(item) for item in np.flatnonzero(spread_over_chains(rows, is_searched))]


def _mask_unknown(loader: BatchLoader, dependents: Words, arriving_ids: Words) -> Mask:
    """Return a mask of the new transfers whose originals have not run in this group, and are not arriving with them."""
    original_ids = dependents[:, FOLLOWED : FOLLOWED + 2].copy()
    is_unknown: Mask = look_up_originals(loader, original_ids)[0]["status"] == 0
    if is_unknown.any():
        is_unknown &= loader.find_positions(dependents[:, ID : ID + 2].copy()) < 0
        is_unknown &= ~np.isin(original_ids.view("S16"), np.ascontiguousarray(arriving_ids).view("S16")).reshape(-1)
    return is_unknown


def mask_outdated_chains(replica: Replica, record: StepRecord) -> Mask | None:
    """Return a mask of the RESERVE steps of chains that belong in a single group, or None if there are none.

    Such a step comes from a router that has missed a split. If this group refused the step, reads would show that
    refusal, although a retry through another router would skip this group and could be posted.
    """
    steps, rows = record.steps, record.rows
    if len(steps) == len(rows) or get_chain_routing(replica) is not ChainRouting.ON:
        return None
    is_outdated: Mask = (steps["step"] == Step.RESERVE) & (steps["legs"] > 1)
    if not is_outdated.any():
        return None
    starts, is_dependent = steps["first_row"], _mask_dependents(rows)
    is_anchor = ~_mask_buckets(replica.machine.ledger_state, rows)
    is_fixed = is_anchor | is_dependent[:, None]
    highest_groups = np.maximum.reduceat((record.sides * is_fixed).max(axis=1), starts)
    local_groups = highest_groups.repeat(steps["rows"])[:, None]
    is_outdated &= ~np.logical_or.reduceat((is_fixed & (record.sides != local_groups)).any(axis=1), starts)
    if not is_outdated.any():
        return None
    # A chain with originals crosses groups on every map, unless they all ran entirely in its anchors' home group.
    settings = replica.settings()
    owners = np.array(list_slot_owners(settings), np.uint16)
    homes = locate_accounts(rows.copy(), owners, settings.hash_seed, settings.placement_hash)
    may_use_originals = np.logical_or.reduceat(is_anchor.any(axis=1), starts) & (steps["decider"] == highest_groups)
    must_cross = (is_anchor & (homes != local_groups)).any(axis=1)
    must_cross |= is_dependent & ~may_use_originals.repeat(steps["rows"])
    must_cross[record.amounts["row"][record.amounts["original_coordinator"] != 0]] = True
    is_outdated &= ~np.logical_or.reduceat(must_cross, starts)
    return is_outdated if is_outdated.any() else None


def _mask_dependents(rows: Words) -> Mask:
    is_dependent: Mask = (rows[:, FOLLOWED] | rows[:, FOLLOWED + 1]) != 0
    return is_dependent


def _mask_buckets(ledger_state: LedgerState, rows: Words) -> Mask:
    """Return whether this group has a bucket of each transfer's debit account and credit account, shape (n, 2)."""
    accounts = ledger_state.locate_accounts(rows[:, DEBIT : CREDIT + 2].reshape(-1, 2)).reshape(-1, 2)
    is_bucket: Mask = (accounts >= 0) & (ledger_state.tables.accounts[accounts, FLAGS_WORD] & BUCKET != 0)
    return is_bucket
