"""Measures and stores what the sources contribute to a balancing payment with shares.

**The problem.** Such a payment must divide the amount that really moves, which the ledger cannot do. Its legs therefore
have fixed amounts from a read of the sources, and a concurrent transfer can spend that money before they are posted.

**The steps,** which `new_payments` takes:

1. The server measures the funds. The first funds of a payment are *pinned*, because their legs claim its ids.
2. Other funds are stored under a name that derives from the rows that divide them.
3. The server posts those rows as `engine.core.replanning` describes, and starts again if the sources have changed.

**The invariant.** All rows of one payment have a leg with the payment's id, and a group that any other rows of the
payment have too. The ledger therefore stores at most one chain.

**After a crash.** A retry finds the funds by the rows of the stored chain, or else starts again.

**Example.** A wallet with 10.00 is asked for 100.00 with a fee of 10%, and spends 5.00 after step 1. The ledger does
not accept 1.00 and 9.00. The server then posts 0.50 and 4.50.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from engine.core.payment_log import SetFact
from engine.payments.allocation import allocate
from engine.payments.payment_call import PaymentCall
from engine.payments.stored_legs import convert_leg
from engine.payments.terms import Terms, encode_terms, name_stored_terms, name_terms
from engine.rpc.faults import NOT_FOUND, CallFailed
from postingengine.common.amounts import unsigned
from postingengine.common.conditions import Condition
from postingengine.common.rows import RECORD
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET, ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS, AccountState

_LOWEST_BALANCE: Final = 1 - (1 << 127)
_REPLANNED: Final = b"r"


class Funds(msgspec.Struct, frozen=True, array_like=True):
    """The stored fact of what each source contributes to a balancing payment with shares, in minor units."""

    parts: tuple[str, ...]
    tested_sources: tuple[int, ...]
    """The sources that have a condition. A split account is left out, because it allows none."""
    is_exact: bool = False
    """False for funds of at most one minor unit that have balancing legs instead of conditions."""

    @property
    def total(self) -> int:
        """The amount that the payment moves."""
        return sum(map(int, self.parts))

    def list_conditions(self, sources: Sequence[bytes]) -> list[Condition]:
        """Return the conditions that confirm the parts, or that confirm that no source has money."""
        if not self.total:
            return [Condition(sources[index], at_most=0, available=True) for index in self.tested_sources]
        return [
            Condition(sources[index], int(self.parts[index]) or _LOWEST_BALANCE, available=True)
            for index in (self.tested_sources if self.is_exact or self.total > 1 else ())
        ]


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Funds).decode


class Measurement(NamedTuple):
    """The amount that each source can contribute, in minor units, with the states of the sources."""

    parts: list[int]
    sources: Sequence[AccountState | None]
    is_limited: bool
    """Whether the ledger refuses to overdraw the last source, so that the parts need no conditions."""

    def choose_funds(self, first: Funds | None = None) -> Funds:
        """Return the funds of the payment's first plan, or those of a later plan.

        A later plan has a condition exactly if the first plan has one, because a withdrawn chain keeps its first id.
        """
        testable = [
            index for index, item in enumerate(self.sources) if item and ACCOUNT_FLAG_BUCKET not in item.account.flags
        ]
        if not any(self.parts):
            tested = testable if first is None or first.tested_sources else []
        else:
            tested = [index for index in testable if self.parts[index] and not self.is_limited]
            needs_one = bool(first.tested_sources) if first else not self.is_limited
            tested = tested or testable[:needs_one]
        return Funds(tuple(map(str, self.parts)), tuple(tested), is_exact=True)

    def contradicts(self, funds: Funds) -> bool:
        """Return whether a source has less than its part of some funds, or has money although those funds are zero."""
        has_lost = any(part < int(earlier) for part, earlier in zip(self.parts, funds.parts, strict=True))
        return has_lost or (any(self.parts) and not funds.total)


class FundsStore:
    """The funds of one payment, which are facts in the group of its first source. Coroutines raise `CallFailed`."""

    def __init__(self, call: PaymentCall, id: bytes, ledger: int, terms: Terms) -> None:
        self._call, self._id, self._terms = call, id, terms
        self._pinned_name = b"a" + blake2b(encode_terms((ledger, terms)), digest_size=8).digest()

    async def measure(self, *, is_forced: bool) -> Measurement:
        """Read what the sources can contribute now."""
        accounts = await self._call.own_session.accounts(self._terms.sources)
        parts, last = allocate(int(self._terms.amount), list(map(_measure_available, accounts))), accounts[-1]
        is_limited = last and ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS in last.account.flags and not is_forced
        return Measurement(parts, accounts, bool(is_limited))

    async def pin(self, funds: Funds) -> Funds:
        """Store the funds of the first plan unless another attempt has done so, and return the pinned funds."""
        return _decode(await self._set(self._pinned_name, _encode(funds)))

    async def record(self, funds: Funds, rows: bytes) -> None:
        """Store the funds that some rows divide, so that `find` returns them if the ledger stores those rows."""
        await self._set(self._pinned_name + name_rows(rows), _encode(funds))

    async def find(self) -> Funds | None:
        """Return the funds of the payment's stored chain, or None if it has no chain."""
        try:
            chain = list(map(convert_leg, await self._call.own_session.chain(self._id)))
        except CallFailed as error:
            if error.fault.code != NOT_FOUND:
                raise
            return None
        value = await self._read(self._pinned_name + name_stored_terms(chain)) or await self._read(self._pinned_name)
        return _decode(value) if value else None

    async def mark_replanned(self) -> None:
        """Store the fact that the legs of the pinned funds have claimed their ids."""
        await self._set(self._pinned_name + _REPLANNED, _REPLANNED)

    async def is_replanned(self) -> bool:
        """Return whether any attempt has called `mark_replanned`."""
        return bool(await self._read(self._pinned_name + _REPLANNED))

    async def _set(self, name: bytes, value: bytes) -> bytes:
        return await self._call.set_fact(self._terms.sources[0], SetFact(self._id, name, value))

    async def _read(self, name: bytes) -> bytes | None:
        return await self._call.read_fact(self._terms.sources[0], self._id, name)


def name_rows(rows: bytes) -> bytes:
    """Return the result of `name_terms` for some packed rows."""
    return name_terms((debit, credit, low | high << 64) for _, debit, credit, low, high, *_ in RECORD.iter_unpack(rows))


def _measure_available(state: AccountState | None) -> int:
    """Return the minor units that a transfer with BALANCING_DEBIT could take from an account."""
    if state is None:
        return 0
    balances, has_limit = state.balances, ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS in state.account.flags
    funds = unsigned(balances.credits_posted) + has_limit * unsigned(state.account.overdraft_limit)
    return max(0, funds - unsigned(balances.debits_posted) - unsigned(balances.debits_reserved))
