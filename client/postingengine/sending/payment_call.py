"""Sends one PostPayments call, and retries the payments that have no outcome yet."""

from collections.abc import Sequence

from postingengine.common.faults import ErrorStatus, Fault
from postingengine.common.spelling import parse_id
from postingengine.faults import decode_status, fault_of
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.retry import Attempts
from postingengine.sending.shared_payments import SharedPayments, call_payments
from postingengine.sending.stream import AttemptFailed
from postingengine.v1.payment_pb2 import Payment, PaymentResult, PostPaymentsRequest


class PaymentCall:
    """The payments of one call, with the results that they have so far."""

    def __init__(
        self, payments: Sequence[Payment], shared: SharedPayments | None, *, dry_run: bool, with_balances: bool
    ) -> None:
        """The first attempt of a single payment goes through `shared`, unless that is None."""
        self._shared = shared if len(payments) == 1 and not dry_run else None
        self._payments, self._is_dry_run, self._with_balances = payments, dry_run, with_balances
        self._results = dict[int, PaymentResult | Fault]()
        self.log_indexes = list[tuple[int, int]]()
        """The groups and log indexes that cover the results."""

    async def run(self, attempts: Attempts) -> list[PaymentResult | Fault]:
        """Return a result or a fault per payment, in order."""
        try:
            await attempts.run(lambda *arguments: self._attempt(attempts, *arguments))
        except Fault as fault:
            for index in self._list_unfinished():
                self._fail(index, fault.told, fault.outcome_unknown, fault.attempts)
        return [self._results[index] for index in range(len(self._payments))]

    def _list_unfinished(self) -> list[int]:
        return [index for index in range(len(self._payments)) if index not in self._results]

    def _fail(self, index: int, status: ErrorStatus, is_unknown: bool, attempt_count: int) -> None:
        ids = [parse_id(self._payments[index].id, "id")]
        status = status._replace(item=index)
        self._results[index] = fault_of(status, outcome_unknown=is_unknown, attempts=attempt_count, ids=ids)

    async def _attempt(self, attempts: Attempts, endpoint: Endpoint, number: int, timeout_s: float) -> None:
        """Send the unfinished payments. Raises `AttemptFailed` if any of them is worth another attempt."""
        if self._is_dry_run:
            self._results.clear()  # Each payment of a dry run sees the effects of the earlier ones.
        indexes, transient_statuses = self._list_unfinished(), list[ErrorStatus]()
        request = PostPaymentsRequest(
            payments=[self._payments[index] for index in indexes],
            dry_run=self._is_dry_run,
            with_balances=self._with_balances,
            attempt=number,
        )
        if self._shared is None or number > 1:
            results, log_indexes = await call_payments(endpoint, request.SerializeToString(), timeout_s)
        elif isinstance(reply := await self._shared.send(endpoint, request, timeout_s), ErrorStatus):
            attempts.may_be_logged |= reply.may_be_logged
            attempts.count += 1
            await self._attempt(attempts, endpoint, attempts.count, min(timeout_s, attempts.left_s()))
            return
        else:
            results, log_indexes = reply
        self.log_indexes += log_indexes
        for index, result in zip(indexes, results, strict=True):
            if not result.HasField("fault"):
                self._results[index] = result
            elif (status := decode_status(result.fault)).is_transient:
                transient_statuses.append(status)
            else:
                self._fail(index, status, attempts.may_be_logged or status.may_be_logged, number)
        if transient_statuses:
            raise AttemptFailed(max(transient_statuses, key=lambda status: status.may_be_logged))
