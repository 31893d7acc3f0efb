"""What callers post: a method for each kind of transfer, once for both clients.

`AsyncClient` has these as they are. `Client` runs them in its caller's thread, where nothing in them waits for an event
loop: see `postingengine.sync`.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TypeVar

from postingengine.accounts import Account, AccountUpdate, Limits
from postingengine.amounts import AMOUNT_ALL, Amount, LedgerName
from postingengine.faults import InvalidItem, wrong_type
from postingengine.ids import NO_ID, Id, new_id_bytes, new_returned_id
from postingengine.results import Reserved, Result
from postingengine.texts import Reference
from postingengine.transfers import Flag, Kind, Time, Transfer, chain_records, follower, pack, require_chain_end

Asked = TypeVar("Asked", Transfer, Account, AccountUpdate)


class Posting(ABC):
    """What posts, once it is said how records get there."""

    @abstractmethod
    def _deadline_s(self, timeout_s: float | None) -> float:
        """Return the end of a call that may take so long, on the clock of whoever posts."""

    @abstractmethod
    async def _measure(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        """Return an amount in minor units, and the number of its ledger; raises `InvalidItem`."""

    @abstractmethod
    async def _post_lone(self, record: bytes, deadline_s: float) -> Result:
        """Post the record of one transfer."""

    @abstractmethod
    async def _post_records(self, records: Sequence[bytes], deadline_s: float) -> list[Result]:
        """Post the records of one chain."""

    async def post(
        self,
        debit: Id,
        credit: Id,
        amount: Amount,
        *,
        ledger: LedgerName,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        effective_at: Time = 0,
        flags: Flag = Flag.NONE,
        timeout_s: float | None = None,
    ) -> Result:
        """Move an amount from the debit account to the credit account.

        Give an `id` of your own, kept before the call, wherever you might have to ask again in another process.
        """
        deadline_s = self._deadline_s(timeout_s)
        if type(amount) is int and type(ledger) is int:
            minor, number = amount, ledger  # most are so, and thousands a second
        else:
            minor, number = await self._measure(amount, ledger, deadline_s)
        record = pack(
            Kind.POST,
            new_id_bytes() if id is None else id,
            debit,
            credit,
            minor,
            number,
            NO_ID,
            reference,
            code,
            flags,
            0,
            effective_at,
            description,
        )
        require_chain_end(record, 0)
        return await self._post_lone(record, deadline_s)

    async def post_chain(self, transfers: Sequence[Transfer], *, timeout_s: float | None = None) -> list[Result]:
        """Post transfers that all take effect or all fail, and return one result per leg, in order.

        The method sets LINKED on every leg but the last. It raises `InvalidItem` if the last leg has that flag.
        """
        deadline_s = self._deadline_s(timeout_s)
        records = chain_records(*await self._measured(transfers, deadline_s))
        require_chain_end(records[-1], len(records) - 1)
        results = await self._post_records(records, deadline_s)
        return [
            Reserved(*result) if leg.kind == Kind.RESERVE and result.posted else result
            for leg, result in zip(transfers, results, strict=True)
        ]

    async def post_transfer(self, transfer: Transfer, *, timeout_s: float | None = None) -> Result:
        """Post one transfer of any kind."""
        (result,) = await self.post_chain([transfer], timeout_s=timeout_s)
        return result

    async def reserve(
        self,
        debit: Id,
        credit: Id,
        amount: Amount,
        *,
        ledger: LedgerName,
        expires_after_s: int = 0,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        effective_at: Time = 0,
        flags: Flag = Flag.NONE,
        timeout_s: float | None = None,
    ) -> Result:
        """Hold an amount until it is committed, released, or `expires_after_s` seconds have passed (0: never)."""
        transfer = Transfer(
            debit,
            credit,
            amount,
            ledger,
            Kind.RESERVE,
            new_returned_id() if id is None else id,
            flags,
            NO_ID,
            reference,
            code,
            expires_after_s,
            effective_at,
            description,
        )
        return await self.post_transfer(transfer, timeout_s=timeout_s)

    async def commit(
        self,
        reservation: Id,
        debit: Id,
        credit: Id,
        amount: Amount = AMOUNT_ALL,
        *,
        ledger: LedgerName,
        keep_rest: bool = False,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        timeout_s: float | None = None,
    ) -> Result:
        """Post a reservation, up to what is left of it; the rest is released, unless `keep_rest`."""
        flags = Flag.KEEP_REST if keep_rest else Flag.NONE
        one = follower(Kind.COMMIT, reservation, debit, credit, amount, ledger, id, code, reference, description, flags)
        return await self.post_transfer(one, timeout_s=timeout_s)

    async def release(
        self,
        reservation: Id,
        debit: Id,
        credit: Id,
        *,
        ledger: LedgerName,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        timeout_s: float | None = None,
    ) -> Result:
        """Give back what is left of a reservation."""
        release = follower(Kind.RELEASE, reservation, debit, credit, 0, ledger, id, code, reference, description)
        return await self.post_transfer(release, timeout_s=timeout_s)

    async def _measured(self, several: Iterable[Asked], deadline_s: float) -> tuple[list[Asked], list[int]]:
        """Return transfers, accounts or updates with their ledgers by number, and the amount of each in minor units."""
        asked, minors = list[Asked](), list[int]()
        try:
            for one in several:
                amount = one.amount if isinstance(one, Transfer) else one.overdraft_limit
                minor, ledger = await self._measure(amount, one.ledger, deadline_s)
                named = one if ledger is one.ledger else replace(one, ledger=ledger)
                if not isinstance(named, Transfer) and (named.debit_limits, named.credit_limits) != (None, None):
                    named = replace(
                        named,
                        debit_limits=await self._measured_limits(named.debit_limits, ledger, deadline_s),
                        credit_limits=await self._measured_limits(named.credit_limits, ledger, deadline_s),
                    )
                asked.append(named)
                minors.append(minor)
        except InvalidItem as fault:
            fault.of_item(len(asked))
            raise
        return asked, minors

    async def _measured_limits(self, limits: Limits | None, ledger: int, deadline_s: float) -> Limits | None:
        if limits is None:
            return None
        if not isinstance(limits, Limits):
            raise wrong_type(f"limits over time are a `Limits`, not a {type(limits).__name__}")
        return Limits(*[None if one is None else (await self._measure(one, ledger, deadline_s))[0] for one in limits])
