"""Sends writes, compares their results with the model, and rewinds the model after a restore has lost some writes."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from chaos.generator.limits import ORDERED_BATCH_TRANSFERS_MAX, REQUEST_ITEMS_MAX
from chaos.generator.operations import Batch, Close, Write, legs_of
from engine.core.outcomes import Outcome
from engine.rpc.faults import fault_from_status
from tests.checker.caller import Rejected, call
from tests.checker.history import to_command
from tests.checker.known_differences import Mismatch, find_known_difference
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.reads import ReadChecker
from tests.checker.model import INVALID, REFUSED, Item, LedgerModel, Result, list_ids, summarize_results
from tests.checker.responses import build_message
from tests.checker.violations import Violation, require_equal
from tests.equality.acts import text_of
from tests.equality.play import number

RECEIPT_CHANCE = 0.3


class Acknowledgement(NamedTuple):
    """The first final response to an item."""

    result: Result
    booked_ns: tuple[int, ...]
    received_ns: int


@dataclass(frozen=True, eq=False)
class LockChange:
    """One change of the period lock. Two changes to the same day are different keys."""

    days_ago: int


class WriteChecker:
    """Owns the model, and keeps it equal to the writes that the cluster has acknowledged."""

    def __init__(self, cluster: Deployment) -> None:
        self._cluster, self.model = cluster, LedgerModel()
        self.acknowledged: dict[Item | Close | LockChange, Acknowledgement] = {}
        self._lost: dict[Item, Acknowledgement] = {}
        """The items that a restore may have lost, until they are resent."""

    async def check(self, write: Write, router: str, *, is_retry: bool = False) -> None:
        """Send a write until it has final results. Raises `Violation` unless the model agrees with them."""
        request, size = build_message(write), len(legs_of(write))
        request.attempt = int(is_retry)
        if 0 < size <= ORDERED_BATCH_TRANSFERS_MAX and not self._cluster.wire.late:
            request.with_balances = self._cluster.rng.random() < RECEIPT_CHANCE
        try:
            results = list((await call(self._cluster, router, request)).results)
        except Rejected as rejection:
            new_chains = (chain for chain in getattr(write, "chains", ()) if chain not in self.acknowledged)
            if size > REQUEST_ITEMS_MAX or any(
                self._may_reject(chain, {rejection.fault.reason}) for chain in new_chains
            ):
                return
            raise Violation("rejected write", rejection) from None
        require_equal("acceptance", True, size <= REQUEST_ITEMS_MAX)
        self.model.advance(self._cluster.now_ns())
        remaining = iter(results)
        for item in write.chains if isinstance(write, Batch) else [write]:
            self._compare(item, [next(remaining) for _ in list_ids(item)])
        for leg, result in zip(legs_of(write), results, strict=False):
            if request.with_balances and result.outcome == Outcome.POSTED and not result.balances.HasField("fault"):
                ReadChecker(self._cluster, router, self.model).compare_receipt(result.balances, leg.id)

    def _compare(self, item: Item, results: list[Any]) -> None:
        name, outcomes = list_ids(item)[0], [result.outcome for result in results]
        reasons = {str(fault_from_status(result.fault).reason) for result in results if result.HasField("fault")}
        moved = [number(result.moved) for result in results] if isinstance(item, tuple) else []
        observed = Result(INVALID) if reasons else summarize_results(outcomes, moved)
        booked_ns = tuple(result.timestamp for result in results)
        if first := self.acknowledged.get(item):
            if self._has_erased_conflict(item, first.result):
                require_equal("result after a redaction", {name: observed}, {name: self.model.apply(item)})
                return
            require_equal("result of a retry", {name: observed}, {name: first.result})
            if observed.took_effect:
                require_equal("time of a retry", {name: booked_ns}, {name: first.booked_ns})
                require_equal("replayed flag", {name: results[0].replayed}, {name: True})
        elif not self._may_reject(item, reasons):
            # A surviving group may remember the refusal or abort of a lost item, whatever the balances are now.
            lost = self._lost.pop(item, None)
            if lost is not None and not (lost.result.took_effect or results[0].replayed) and self._uses_buckets(item):
                self.model.repeated_refusals_ns.update(dict.fromkeys(list_ids(item), lost.received_ns))
            may_refuse = lost is not None and (not lost.result.took_effect or Outcome.CHAIN_ABORTED in outcomes)
            if may_refuse and not observed.took_effect:
                self.model.apply(item, booked_ns, is_refused=True)
                if results[0].replayed:  # A retry on a shorter route stores nothing in the group that lost the refusal.
                    self.model.partly_lost_refusals.update(list_ids(item))
            else:
                require_equal(
                    " ".join(["result", *reasons]), {name: observed}, {name: self.model.apply(item, booked_ns)}
                )
            self.acknowledged[item] = Acknowledgement(observed, booked_ns, self.model.time_ns)

    def _has_erased_conflict(self, item: Item, first: Result) -> bool:
        """Return whether a chain may have conflicted with texts that a redaction has erased since."""
        if not isinstance(item, tuple) or first.outcome not in (
            Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE.name,
            REFUSED,
        ):
            return False
        model = self.model
        return any(
            model.annotations.get_state(leg.id).is_redacted and model.transfers[leg.id].leg != leg for leg in item
        )

    def _uses_buckets(self, item: Item) -> bool:
        names = {name for leg in item for name in (leg.debit, leg.credit)} if isinstance(item, tuple) else set()
        return not self._cluster.split_accounts.isdisjoint(names)

    def _may_reject(self, item: Item, reasons: set[str]) -> bool:
        """Return whether the manual lets several groups reject a new chain that one group would accept."""
        mismatches = (Mismatch(to_command(item), reason, "") for reason in reasons)
        return self._cluster.group_count > 1 and any(map(find_known_difference, mismatches))

    def note_imported(self, times_ns: Mapping[Item, int]) -> None:
        """Apply imported items with their booking times, so that sending one of them is a retry."""
        for item, time_ns in times_ns.items():
            self.model.advance(self.model.time_ns + 1)
            booked_ns = tuple(range(time_ns, time_ns + len(list_ids(item))))
            self.acknowledged[item] = Acknowledgement(self.model.apply(item, booked_ns), booked_ns, self.model.time_ns)

    def note_closed_day(self) -> None:
        """Close the business day in the model."""
        self.model.advance(self._cluster.now_ns())
        self.model.close_day()
        self.acknowledged[Close()] = Acknowledgement(Result("closed"), (), self.model.time_ns)

    def note_lock(self, days_ago: int) -> None:
        """Change the period lock in the model."""
        self.model.advance(self._cluster.now_ns())
        self.model.set_lock(days_ago)
        self.acknowledged[LockChange(days_ago)] = Acknowledgement(Result("locked"), (), self.model.time_ns)

    def rewind(self, backup_ns: int, surviving: Mapping[str, int], refused: Mapping[str, int]) -> list[Write]:
        """Rebuild the model after a restore, and return the writes that callers must resend.

        `surviving` has the booking time of each id that has taken effect in the restored cluster. All writes before
        `backup_ns` must survive. A later write may survive only if its result is still right without the lost writes.
        `refused` has the times of the refusals other than aborts. Recovery decides a surviving prepare before anything
        is resent, so it may refuse a posted item, but only if the model refuses that item without the lost writes too.
        """
        kept, completed = {}, {}
        for item, first in self.acknowledged.items():
            times = () if first.received_ns <= backup_ns else tuple(map(surviving.get, list_ids(item)))
            if not times or times == first.booked_ns:
                kept[item] = first
            elif all(times) and all(first.booked_ns):
                completed[item] = times  # The item was prepared in a surviving group, and recovery has finished it.
            elif first.result.took_effect and all(refused.get(name, 0) > first.received_ns for name in list_ids(item)):
                completed[item] = tuple(refused[name] for name in list_ids(item))
            else:
                self._lost[item] = first
        earlier, self.model, self.acknowledged = self.model, LedgerModel(), kept
        self.model.partly_lost_refusals = earlier.partly_lost_refusals
        self.model.repeated_refusals_ns = earlier.repeated_refusals_ns
        for item, first in kept.items():
            self.model.advance(first.received_ns)
            if isinstance(item, Close):
                self.model.close_day()
            elif isinstance(item, LockChange):
                self.model.set_lock(item.days_ago)
            elif not first.result.took_effect:
                self.model.apply(item, first.booked_ns, is_refused=True)
            else:
                name, result = text_of(to_command(item))[:200], self.model.apply(item, first.booked_ns)
                require_equal("restored write", {name: first.result}, {name: result})
        for item, times in sorted(completed.items(), key=lambda pair: pair[1]):
            self.model.advance(times[0])
            kept[item] = Acknowledgement(self.model.apply(item, times), times, times[0])
        return [to_command(item) for item in (*completed, *self._lost)]
