"""Appends plans to the payment log, and finishes the plans that other requests have left open.

A refund of several payments has a plan in the log of each. It is appended to them in the order of their ids, by its own
server or by any server that meets it. If one of the versions has changed, the plan can never count, and is dropped.
"""

import asyncio
import logging
from enum import Enum, auto
from typing import Final

from engine.core.payment_log import APPENDED, AppendPlan, Finish
from engine.payments.group_messages import EndTurn, ListOverduePlans, LogEntry, ReadText, Text, Values
from engine.payments.payment_call import PaymentCall
from engine.payments.plans import Plan, decode_plan, encode_plan
from engine.payments.request_fields import add_texts
from engine.rpc.faults import FAILED_PRECONDITION, INVALID_ARGUMENT, CallFailed, Fault, Logged, Reason, after_unknown
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED

LOG: Final = logging.getLogger(__name__)
_REPEATED_ATTEMPT: Final = 2
_PASSING_REASONS: Final = (Reason.CLUSTER_DIFFERS, Reason.STANDBY, Reason.CALL_UNKNOWN)


class Appending(Enum):
    """The result of appending a plan."""

    NEW = auto()
    REPEATED = auto()
    """Another attempt of the request has appended the same plan."""
    OUTDATED = auto()
    NO_LOG = auto()
    """No group keeps a payment log yet, because an upgrade is not final."""


async def append_plan(call: PaymentCall, plan: Plan, texts: bytes = b"") -> Appending:
    """Append a plan to all of its payments. A repeat is harmless. Raises `CallFailed`.

    `texts` are logged in the first payment's group.
    """
    encoded, appending = encode_plan(plan), Appending.NO_LOG
    for index, base in enumerate(plan.bases):
        entry = LogEntry(AppendPlan(base.payment, base.version, plan.request, encoded), texts=b"" if index else texts)
        try:
            result = await call.groups.log(base.group, entry, call.deadline_s)
        except CallFailed as error:
            raise CallFailed(after_unknown(error.fault) if index else error.fault) from None
        if not isinstance(result, Values):
            continue
        if result.items[0] not in (APPENDED, encoded):
            if len(plan.bases) > 1:
                await drop_plan(call, plan)
            return Appending.OUTDATED
        if appending is Appending.NO_LOG:
            appending = Appending.NEW if result.items[0] == APPENDED else Appending.REPEATED
    return appending


async def drop_plan(call: PaymentCall, plan: Plan) -> None:
    """Remove a plan that can never be posted, so that its request can be planned again. Raises `CallFailed`."""
    for base in reversed(plan.bases):
        entry = Finish(base.payment, base.version, plan.request, encode_plan(plan))
        await call.groups.log(base.group, LogEntry(entry), call.deadline_s)


def report_finished(call: PaymentCall, plan: Plan, turn: bytes = b"") -> None:
    """Let the coordinators know that a plan's transfers have outcomes, and end the request's turn if it has one."""
    for base in reversed(plan.bases):
        finish = Finish(base.payment, base.version, plan.request)
        call.groups.end_turn(base.group, EndTurn(turn, plan.request, (finish,)))


def is_permanent(fault: Fault) -> bool:
    """Return whether a fault says that the cluster can never post some transfers, whichever server sends them."""
    is_final = fault.logged is Logged.NO and fault.retry_after_ms is None and fault.reason not in _PASSING_REASONS
    return is_final and fault.code in (INVALID_ARGUMENT, FAILED_PRECONDITION)


async def finish_plan(call: PaymentCall, plan: Plan) -> None:
    """Post the transfers of another request's plan in the name of its caller. Raises `CallFailed`.

    A plan that is withdrawn is closed without an outcome, because only a retry of its request can plan again.
    """
    if len(plan.bases) > 1 and await append_plan(call, plan) is Appending.OUTDATED:
        return
    text = await call.groups.read(plan.text_group, ReadText(plan.text_key), call.deadline_s) if plan.text_key else None
    description, metadata = (text.description, dict(text.metadata)) if isinstance(text, Text) else ("", {})
    try:
        results = await call.post_for(plan.caller, plan.list_first_rows(description, metadata), _REPEATED_ATTEMPT)
    except CallFailed as error:
        if not is_permanent(error.fault):
            raise
        await drop_plan(call, plan)
        return
    if plan.extensions and not plan.extends_first and results[-1].outcome == OUTCOME_POSTED:
        await call.post_for(plan.caller, add_texts(plan.extensions, 0, description, metadata), _REPEATED_ATTEMPT)
    report_finished(call, plan)


async def finish_overdue_plans(call: PaymentCall, group: int) -> bool:
    """Finish some of a group's overdue plans, and return whether more may be waiting."""

    async def finish(plan: Plan) -> bool:
        try:
            await finish_plan(call, plan)
        except CallFailed as error:
            LOG.warning("the payment request %s has no outcome yet, and will be retried: %s", plan.request.hex(), error)
            return False
        if all(base.group != group for base in plan.bases):  # A new group has copied the plan from its source group.
            finishes = tuple(Finish(base.payment, base.version, plan.request) for base in plan.bases)
            call.groups.end_turn(group, EndTurn(b"", plan.request, finishes))
        return True

    try:
        overdue = await call.groups.read(group, ListOverduePlans(), call.deadline_s)
    except CallFailed as error:
        LOG.info("the check of unfinished payments in group %d is postponed: %s", group, error)
        return False
    plans = map(decode_plan, overdue.items if isinstance(overdue, Values) else ())
    return any(await asyncio.gather(*map(finish, plans)))
