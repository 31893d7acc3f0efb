"""Serves a release with `or_prevent`, which cancels a hold whether or not that hold has arrived.

**The problem.** The ledger prevents one reservation between two accounts, but a payment can have several legs, and its
first leg need not go to its first destination, whose part may round to zero.

**The steps.**

1. If a hold of several legs has arrived, the request is an ordinary release. A fact records that choice, so that a
   retry makes the same one.
2. Otherwise the request posts a preventing release of the first leg. A second fact names that leg's credit account. The
   hold sets this fact if its first leg has another account, and otherwise the release does.
3. A hold that finds another account in the fact prevents its own first leg before it posts it.
4. If the preventing release has met the hold, and has therefore released the first leg, an ordinary release with the
   label `rest` ends the other legs.

**After a crash.** A retry repeats all steps with the same legs. Until then, the other legs of step 4 stay reserved.
"""

from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Final, cast

from engine.core.payment_log import SetFact
from engine.messages.row_results import RowResult, Rows
from engine.payments.change_legs import add_request_fields, select_hold
from engine.payments.changes import PlannedChange
from engine.payments.payment_call import PaymentCall, PlannedPayment
from engine.payments.request_fields import add_texts, build_chain, convert_amount
from engine.rpc.faults import CallFailed, after_unknown
from postingengine.common.amounts import minor_units
from postingengine.common.faults import invalid
from postingengine.common.ids import Id, as_id, has_placement_key
from postingengine.common.ledgers import Ledger
from postingengine.common.leg_ids import id_for, leg_id
from postingengine.common.payments import Payment, Release
from postingengine.common.rows import Flag, Kind
from postingengine.common.spelling import format_amount
from postingengine.common.transfers import Transfer
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.payment_pb2 import PaymentResult

_ORDINARY: Final = b"release"
_PREVENTING: Final = b"prevent"


async def plan_prevention(
    call: PaymentCall, payment: Payment, hold_id: bytes, accounts: tuple[Id, Id]
) -> PlannedPayment | None:
    """Plan the preventing release, or return None for an ordinary one. Raises `CallFailed` or the client's `Fault`."""
    if payment.ledger is None:
        raise invalid("ledger is required for a prevention, because the reservation may be missing", "ledger")
    ledger, (source, destination), id = await call.find_ledger(payment.ledger), map(as_id, accounts), as_id(payment.id)
    convert_amount(payment, ledger)

    def build_release(credit: bytes) -> Rows:
        release = Transfer(source, credit, 0, ledger.ledger, Kind.RESERVE, hold_id).release(or_prevent=True, id=id)
        (release,) = add_request_fields(payment, [release])
        return add_texts(build_chain((), [release]), 0, payment.description, payment.metadata)

    hold = await call.session.read_legs_if_stored(hold_id)
    is_ordinary = any(leg.is_posted for leg in hold) and len(select_hold(hold, hold_id)) > 1
    if is_ordinary and hold[0].has_ended:  # An attempt without a stored choice may have released the first leg.
        is_ordinary = not any(leg.flags & Flag.OR_PREVENT for leg in await call.session.read_legs_if_stored(id))
    if not (is_ordinary or call.is_dry_run):
        await call.check(build_release(destination))
    choice = SetFact(hold_id, b"c" + id, _ORDINARY if is_ordinary else _PREVENTING)
    if await call.set_fact(source, choice) == _ORDINARY:
        return None
    credit = await call.set_fact(source, SetFact(hold_id, _name_first_leg(source, destination), destination))
    call.count_legs(1)
    return _Prevention(call, payment, ledger, build_release(credit))


async def honor_prevention(call: PaymentCall, first_leg: Transfer, first_destination: bytes) -> None:
    """Take step 3 for a hold whose first leg may not go to the account that a release uses. Raises `CallFailed`."""
    source, credit, id = as_id(first_leg.debit), as_id(first_leg.credit), as_id(first_leg.id)
    fact = SetFact(id, _name_first_leg(source, first_destination), credit)
    is_usual = credit == first_destination
    named = await (call.read_fact(source, id, fact.name) if is_usual else call.set_fact(source, fact))
    if named not in (None, credit) and not call.is_dry_run:
        release = first_leg.release(or_prevent=True, id=_derive_id(id, "prevention"))
        await call.post_for(call.caller, add_texts(build_chain((), [release]), 0, "", {}))


def _name_first_leg(source: bytes, destination: bytes) -> bytes:
    return b"l" + source + destination


def _derive_id(id: bytes, label: str) -> Id:
    return id_for(id, label) if has_placement_key(id) else leg_id(id, label)


class _Prevention(PlannedPayment):
    """The preventing release of a hold's first leg."""

    def __init__(self, call: PaymentCall, payment: Payment, ledger: Ledger, rows: Rows) -> None:
        super().__init__(ledger, rows)
        self._call, self._payment = call, payment

    async def complete(self, results: Sequence[RowResult]) -> PaymentResult:
        """Return the result, after releasing the other legs of a hold that has arrived."""
        result, hold_id = await super().complete(results), as_id(cast(Release, self._payment.action).payment)
        if result.outcome != OUTCOME_POSTED:
            return result
        try:
            rest = await self._release_rest(hold_id)
        except CallFailed as error:
            raise CallFailed(after_unknown(error.fault)) from None
        if rest is not None and rest.outcome == OUTCOME_POSTED:
            total = sum(minor_units(Decimal(part.amount), self.ledger.scale) for part in (result, rest))
            result.amount = format_amount(total, self.ledger.scale)
            result.legs.extend(rest.legs)
        return result

    async def _release_rest(self, hold_id: bytes) -> PaymentResult | None:
        call, id = self._call, _derive_id(as_id(self._payment.id), "rest")
        if len(select_hold(await call.own_session.read_legs(hold_id), hold_id)) == 1:
            return None
        change = PlannedChange(call, replace(self._payment, action=Release(hold_id), id=id), None)
        try:
            planned = await change.plan()
            return planned if isinstance(planned, PaymentResult) else await change.post()
        finally:
            change.close()
