"""Measures and stores what the sources contribute to a balancing payment with shares.

**The problem.** Such a payment must divide the amount that really moves, which the ledger cannot do. Its legs therefore
have fixed amounts from a read of the sources, and a concurrent transfer can spend that money before they are posted.

**The steps** in a cluster of one group, which `new_payments` takes:

1. The server measures the funds, and stores them under a name that derives from the rows that divide them.
2. It posts those rows tentatively, so the ledger either posts them or stores nothing.
3. If nothing was stored and a source has lost money, the server starts again.
4. Otherwise the refusal has another cause. The server *pins* the funds, which stores them for all later attempts, and
   posts the rows in the ordinary way.

With several groups, the server pins the first funds that it measures, because the claim of an id binds it to its legs.

**The invariant.** All rows of one payment have a leg with the payment's id, so the ledger stores at most one chain.

**After a crash.** A retry finds the funds by the rows of the stored chain, or takes the pinned funds, or starts again.

**Example.** A wallet with 10.00 is asked for 100.00 with a fee of 10%, and spends 5.00 after step 1. The ledger does
not accept 1.00 and 9.00. The server then posts 0.50 and 4.50.
"""

from collections.abc import Iterable, Sequence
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
from postingengine.common.rows import RECORD
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET, ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS, AccountState


class Funds(msgspec.Struct, frozen=True, array_like=True):
    """The stored fact of what each source contributes to a balancing payment with shares, in minor units."""

    parts: tuple[str, ...]
    tested_sources: tuple[int, ...]
    """The sources whose parts conditions must confirm, because no balance limit stops the last source.

    A split account is left out, because it allows no condition.
    """


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Funds).decode


class Measurement(NamedTuple):
    """Some funds, with the states of the sources that they come from."""

    funds: Funds
    sources: Sequence[AccountState | None]

    def is_outdated(self, newer: Measurement, *, is_underfunded: bool) -> bool:
        """Return whether a source has lost money, given whether the ledger has found these funds missing.

        A source that has changed can have lost the money and received it again before the newer measurement.
        """
        pairs = zip(self.funds.parts, newer.funds.parts, strict=True)
        return any(int(new) < int(old) for old, new in pairs) or (is_underfunded and self.sources != newer.sources)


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
        testable = [
            index
            for index, item in enumerate(accounts)
            if parts[index] and item and ACCOUNT_FLAG_BUCKET not in item.account.flags
        ]
        return Measurement(Funds(tuple(map(str, parts)), () if is_limited else tuple(testable)), accounts)

    async def record(self, funds: Funds, rows: bytes) -> None:
        """Store the funds that some rows divide, so that `find` returns them if the ledger stores those rows."""
        await self._set(self._pinned_name + name_rows(rows), funds)

    async def pin(self, funds: Funds) -> Funds:
        """Store funds for all attempts unless another attempt has done so, and return the pinned funds."""
        return await self._set(self._pinned_name, funds)

    async def find(self) -> Funds | None:
        """Return the funds of the payment's stored chain, or else the pinned funds, or else None."""
        try:
            chain = list(map(convert_leg, await self._call.own_session.chain(self._id)))
        except CallFailed as error:
            if error.fault.code != NOT_FOUND:
                raise
            return await self._read([self._pinned_name])
        return await self._read([self._pinned_name + name_stored_terms(chain), self._pinned_name])

    async def _set(self, name: bytes, funds: Funds) -> Funds:
        return _decode(await self._call.set_fact(self._terms.sources[0], SetFact(self._id, name, _encode(funds))))

    async def _read(self, names: Iterable[bytes]) -> Funds | None:
        for name in names:
            if value := await self._call.read_fact(self._terms.sources[0], self._id, name):
                return _decode(value)
        return None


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
