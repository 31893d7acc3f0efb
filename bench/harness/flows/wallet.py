"""The accounts and earlier transfers of the benchmark's wallet, which every process derives from the run's name.

Each customer has a cash account and an account with promotional credit. Preloaded transfers are numbered: first one
deposit into each of these accounts, and then the purchases of the history.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from typing import Final, Literal, NamedTuple, TypeAlias
from uuid import UUID

import numpy as np
import numpy.typing as npt

from bench.harness.balances import ExpectedBalances, Ids
from bench.harness.flows.ledger import Leg
from postingengine import id_of_name
from postingengine.common.ids import copy_placement_key
from postingengine.common.rows import BATCH_TRANSFERS_MAX

CUSTOMERS_MAX: Final = 1_000_000
"""With `CASH_DEPOSIT`, this keeps the bank's balance within 64 bits."""
HISTORY_DEFAULT: Final = 50_000
HISTORY_MAX: Final = 100_000_000
"""Even a single customer can pay for this many purchases."""
SHOPS: Final = 200
CASH_DEPOSIT: Final = 10**12
PROMO_DEPOSIT: Final = 50
PRICE_MIN: Final = 100
PRICE_COUNT: Final = 4900
SAMPLE_CUSTOMERS_MAX: Final = 200
_SCATTER: Final = 0x9E3779B97F4A7C15
"""An odd factor that maps consecutive numbers to distinct 64-bit values in no order, as hashed ids are."""
KEY_BYTES: Final = slice(4, 9)
"""The bytes of an id that hold its placement key."""

IdKind: TypeAlias = Literal["named", "keyed", "generated"]
"""The origin of the flows' ids: a name, a name with the payer's placement key, or the client's `new_id_for`."""


class BalanceChanges(NamedTuple):
    """The expected changes of posted balances and of reserved debits, in minor units, by `UUID.int` of the account."""

    posted: Counter[int]
    reserved: Counter[int]

    def move(self, debit: UUID, credit: UUID, amount: int) -> None:
        """Record a posted transfer."""
        self.posted[debit.int] -= amount
        self.posted[credit.int] += amount

    def add(self, other: BalanceChanges) -> None:
        """Add the changes of another process."""
        self.posted.update(other.posted)
        self.reserved.update(other.reserved)


class PreloadBatch(NamedTuple):
    """Transfers to post before the load. Each array has shape (n,), and ids are values of 16 bytes."""

    ids: npt.NDArray[np.void]
    debits: npt.NDArray[np.void]
    credits: npt.NDArray[np.void]
    amounts: npt.NDArray[np.int64]


class Wallet:
    """The ids and preloaded transfers of one run. `history` is the number of preloaded purchases.

    With `has_keys`, the accounts of each customer share a placement key. With `tenants`, all accounts of each tenant
    share one, and a tenant has its own shops, fee account and bank. The customer or shop `n` belongs to the tenant
    `n % tenants`, so there must be at least as many of each as tenants. A history ignores tenants.
    """

    cash_deposit = CASH_DEPOSIT

    def __init__(
        self,
        run: str,
        customers: int,
        history: int,
        seed: int,
        *,
        has_keys: bool = False,
        shop_count: int = SHOPS,
        tenants: int | None = None,
        id_kind: IdKind = "named",
    ) -> None:
        self.run, self.customers, self.history, self.seed = run, customers, history, seed
        self.has_tenants, self.tenants, self.id_kind = tenants is not None, tenants or 1, id_kind
        self.cash, self.promo = (self._name_accounts(kind, customers, has_keys=has_keys) for kind in ("cash", "promo"))
        self.shops, self.empty = (
            self._name_accounts("shop", shop_count),
            self._name_accounts("empty", SHOPS, has_keys=has_keys),
        )
        self.shop_weights = [1 / rank for rank in range(1, shop_count + 1)]
        """The shops' popularity follows Zipf's law, so the first of 200 shops receives a sixth of all purchases.

        The shops of a tenant are equally popular instead.
        """
        self.fee_accounts, self.banks = (
            self._name_accounts(kind, tenants) if tenants else [self.derive_id(kind)] for kind in ("fees", "bank")
        )
        self.fees, self.bank = self.fee_accounts[0], self.banks[0]
        self.accounts = [*self.cash, *self.promo, *self.shops, *self.empty, *self.fee_accounts, *self.banks]
        self.unlimited_accounts = {*self.fee_accounts, *self.banks}
        """The accounts that may be overdrawn."""
        self.sample_customers = min(customers, SAMPLE_CUSTOMERS_MAX)
        """The number of customers that start with an open reservation and a searchable purchase."""
        self.homes: list[int] = []
        """The group of each of `accounts` after a preload, or nothing if the system has no groups."""
        self.deposit_count = 2 * customers
        self._id_suffix = self.derive_id("history").bytes[8:]
        self._has_keyed_deposits = (has_keys or self.has_tenants) and id_kind != "named"

    def derive_id(self, name: str, key: str | None = None) -> UUID:
        """Return the id of the name bench:RUN:NAME, with an optional placement key."""
        return id_of_name(f"bench:{self.run}:{name}", key=key)

    def pack_account_ids(self) -> Ids:
        """Return the ids of `accounts`, shape (n, 2)."""
        return np.frombuffer(b"".join(account.bytes for account in self.accounts), np.uint64).reshape(-1, 2)

    def derive_preloaded_id(self, number: int) -> UUID:
        """Return the id of a preloaded transfer."""
        scattered = (number * _SCATTER % 2**64).to_bytes(8, "big")
        if self._has_keyed_deposits and number < self.deposit_count:
            # The key overwrites half of the scattered number, so the id ends with another copy.
            return UUID(bytes=copy_placement_key(self.accounts[number].bytes, scattered + scattered))
        return UUID(bytes=scattered + self._id_suffix)

    def compute_preloaded_amount(self, number: int) -> int:
        """Return the amount of a preloaded transfer."""
        if number < self.deposit_count:
            return self.cash_deposit if number < self.customers else PROMO_DEPOSIT
        return PRICE_MIN + number % PRICE_COUNT

    def build_deposit(self, number: int) -> Leg:
        """Return the preloaded deposit with this number, which is below `deposit_count`."""
        amount = self.compute_preloaded_amount(number)
        bank = self.banks[number % self.customers % self.tenants]
        return Leg(self.derive_preloaded_id(number), bank, self.accounts[number], amount)

    def generate_preload(self) -> Iterator[PreloadBatch]:
        """Yield the deposits and then the history. The batches must be posted in order."""
        account_ids = self.pack_account_ids().view("V16").ravel()
        for numbers, debits, credits, amounts in self._draw_preload():
            ids = np.empty((len(numbers), 2), ">u8")
            ids[:, 0], ids[:, 1] = numbers.astype(np.uint64) * np.uint64(_SCATTER), int.from_bytes(self._id_suffix)
            if self._has_keyed_deposits and numbers[0] < self.deposit_count:
                ids[:, 1] = ids[:, 0]
                copy_placement_keys(account_ids[credits], ids)
            yield PreloadBatch(ids.view("V16").ravel(), account_ids[debits], account_ids[credits], amounts)

    @cached_property
    def preloaded_balances(self) -> list[int]:
        """The balance of each of `accounts` after the deposits and the history."""
        expected = ExpectedBalances(self.pack_account_ids())
        for _, debits, credits, amounts in self._draw_preload():
            expected.move(np.stack((debits, credits), axis=1), amounts)
        return list(map(int, expected.posted))

    def _draw_preload(self) -> Iterator[tuple[npt.NDArray[np.int64], ...]]:
        """Yield batches of transfer numbers, debit and credit indexes into `accounts`, and amounts."""
        for numbers in _split_range(0, self.deposit_count):
            amounts = np.where(numbers < self.customers, self.cash_deposit, PROMO_DEPOSIT)
            banks = len(self.accounts) - self.tenants + numbers % self.customers % self.tenants
            yield numbers, banks, numbers, amounts
        rng, popularity = np.random.default_rng(self.seed), np.array(self.shop_weights) / sum(self.shop_weights)
        for numbers in _split_range(self.deposit_count, self.deposit_count + self.history):
            shops = 2 * self.customers + rng.choice(len(self.shops), len(numbers), p=popularity)
            yield numbers, rng.integers(0, self.customers, len(numbers)), shops, PRICE_MIN + numbers % PRICE_COUNT

    def _name_accounts(self, kind: str, count: int, *, has_keys: bool = False) -> list[UUID]:
        key_count = self.tenants if self.has_tenants else count * has_keys
        return [
            self.derive_id(f"{kind}:{number}", str(number % key_count) if key_count else None)
            for number in range(count)
        ]


def copy_placement_keys(accounts: npt.NDArray[np.generic], ids: npt.NDArray[np.generic]) -> None:
    """Give each id the placement key of its account, in place. Both arrays have one row of 16 bytes per item."""
    id_bytes, account_bytes = (array.view(np.uint8).reshape(len(ids), -1) for array in (ids, accounts))
    id_bytes[:, KEY_BYTES] = account_bytes[:, KEY_BYTES]


def _split_range(start: int, stop: int) -> Iterator[npt.NDArray[np.int64]]:
    for first in range(start, stop, BATCH_TRANSFERS_MAX):
        yield np.arange(first, min(first + BATCH_TRANSFERS_MAX, stop))
