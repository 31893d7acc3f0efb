"""Draws the write requests of the wallet mix (`bench.harness.flows.catalog`) as arrays of transfers.

A *payment* is one request, which is a transfer or a chain of two. A card flow and a refund flow are two payments each.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.accounts import LEDGER
from bench.harness.flows.catalog import FEE_PERCENT, READ_FLOWS, RESERVATION_TIMEOUT_S
from bench.harness.flows.ledger import DESCRIPTION, METADATA_KEY
from bench.harness.flows.mix import parse_mix
from bench.harness.flows.wallet import PRICE_COUNT, PRICE_MIN, SHOPS, Wallet
from engine.core.bounds import BATCH_TRANSFERS_MAX, ID_BYTES
from engine.core.formats.records import RECORD_DTYPE, RECORD_WORDS, AccountFlag, Flag, Kind, Words
from engine.core.formats.texts import TextKind, encode_reference_text, encode_texts
from postingengine.common.texts import compute_metadata_key, encode_metadata_text, reference_of

FLOWS_PER_BATCH: Final = BATCH_TRANSFERS_MAX // 4
"""The longest flow, a refund, has four transfers."""
CONCURRENT_FLOWS: Final = 64
"""The second payment of a flow follows its first within this many other flows."""
ACCOUNT_CODE: Final = 200

Records = npt.NDArray[np.void]


class PaymentBatch(NamedTuple):
    """Consecutive payments. Each commit or reversal is in the same batch as its original transfer."""

    rows: Words
    """The `n` transfers as their callers send them. Shape (n, 16)."""
    ends: list[int]
    """The index after each payment's last row."""
    texts: dict[int, bytes]
    """The payload of the TEXTS record that precedes a payment, by the payment's first row."""


def build_opening_batches(wallet: Wallet) -> Iterator[Words]:
    """Yield the batches that create the wallet's accounts and then fund its customers."""
    accounts = np.zeros(len(wallet.accounts), RECORD_DTYPE)
    accounts["id"], accounts["kind"] = _list_account_ids(wallet), Kind.CREATE_ACCOUNT
    accounts["ledger"], accounts["code"] = LEDGER, ACCOUNT_CODE
    is_limited = [account not in wallet.unlimited_accounts for account in wallet.accounts]
    accounts["flags"][is_limited] = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    for first in range(0, len(accounts), BATCH_TRANSFERS_MAX):
        yield _to_words(accounts[first : first + BATCH_TRANSFERS_MAX])
    for deposits in wallet.generate_preload():
        rows = np.zeros(len(deposits.ids), RECORD_DTYPE)
        rows["id"], rows["debit"], rows["credit"], rows["amount_low"] = deposits
        rows["kind"], rows["ledger"] = Kind.POST, LEDGER
        yield _to_words(rows)


class PaymentSource:
    """Draws a wallet's payments. The same seed gives the same payments."""

    def __init__(self, wallet: Wallet) -> None:
        self._rng, self._customers = np.random.default_rng(wallet.seed), wallet.customers
        self._popularity = np.array(wallet.shop_weights) / sum(wallet.shop_weights)
        ends = np.cumsum([wallet.customers, wallet.customers, SHOPS, SHOPS])
        self._cash, self._promo, self._shops, self._empty, (self._fees, _) = np.split(_list_account_ids(wallet), ends)
        shares = {flow: share for flow, share in parse_mix("app").shares.items() if flow not in READ_FLOWS}
        self._flows, self._shares = list(shares), np.array(list(shares.values())) / sum(shares.values())

    def draw_batches(self, payments: int) -> Iterator[PaymentBatch]:
        """Yield batches with this many payments in all."""
        while payments:
            batch = self._draw_batch(payments)
            payments -= len(batch.ends)
            yield batch

    def _draw_batch(self, payments_max: int) -> PaymentBatch:
        legs, arrivals, is_described = [], [], []
        for flow, count in zip(self._flows, self._rng.multinomial(FLOWS_PER_BATCH, self._shares), strict=True):
            arrival = self._rng.uniform(0, FLOWS_PER_BATCH, count)
            for chain in self._draw_flows(flow, count):
                for leg in chain[:-1]:
                    leg["flags"] |= np.uint8(Flag.LINKED)
                legs.append(np.stack([_to_words(leg) for leg in chain], axis=1).reshape(-1, RECORD_WORDS))
                arrivals.append(arrival.repeat(len(chain)))
                is_described.append(np.full(count * len(chain), flow == "described"))
                arrival = arrival + self._rng.uniform(0, CONCURRENT_FLOWS, count)
        order = np.concatenate(arrivals).argsort(kind="stable")
        records = np.concatenate(legs)[order].reshape(-1).view(RECORD_DTYPE)
        ends = (np.flatnonzero(records["flags"] & int(Flag.LINKED) == 0)[:payments_max] + 1).tolist()
        texts = _attach_texts(records, np.flatnonzero(np.concatenate(is_described)[order[: ends[-1]]]))
        return PaymentBatch(_to_words(records[: ends[-1]]), ends, texts)

    def _draw_flows(self, flow: str, count: int) -> list[list[Records]]:
        """Return the payments of `count` flows of one kind. Each payment is a list of legs of shape (count,)."""
        customers, derive = self._rng.integers(0, self._customers, count), self._derive
        shops = self._rng.choice(self._shops, count, p=self._popularity)
        prices = PRICE_MIN + self._rng.integers(0, PRICE_COUNT, count)
        purchase = derive(np.zeros(count, RECORD_DTYPE), debit=self._cash[customers], credit=shops, amount_low=prices)
        purchase["kind"], purchase["ledger"] = Kind.POST, LEDGER
        if flow == "described":
            return [[purchase]]
        if flow == "declined":
            return [[derive(purchase, debit=self._rng.choice(self._empty, count))]]
        if flow == "card":
            hold = derive(purchase, kind=Kind.RESERVE, timeout_s=RESERVATION_TIMEOUT_S)
            return [[hold], [derive(purchase, kind=Kind.COMMIT, followed=hold["id"], amount_low=prices * 9 // 10)]]
        if flow == "promo":
            first_leg = derive(purchase, debit=self._promo[customers], flags=Flag.BALANCING_DEBIT)
            return [[first_leg, derive(purchase, flags=Flag.REMAINDER)]]
        chain = [purchase, derive(purchase, debit=shops, credit=self._fees, amount_low=prices * FEE_PERCENT // 100)]
        reversals = [derive(leg, kind=Kind.REVERSE, followed=leg["id"]) for leg in reversed(chain)]
        return {"fee": [chain], "refund": [chain, reversals]}[flow]

    def _derive(self, transfers: Records, **fields: npt.ArrayLike) -> Records:
        """Return a copy of transfers that has new random ids and the given fields."""
        copy = transfers.copy()
        copy["id"] = np.frombuffer(self._rng.bytes(ID_BYTES * len(copy)), "V16")
        for name, values in fields.items():
            copy[name] = values
        return copy


def _attach_texts(records: Records, indexes: npt.NDArray[np.intp]) -> dict[int, bytes]:
    """Give some transfers a reference, which is the id in hexadecimal, a description and metadata."""
    payloads, keys = {}, []
    for index, transfer_id in zip(indexes.tolist(), records["id"][indexes].tolist(), strict=True):
        order = transfer_id.hex()
        reference = reference_of(order)
        text = encode_metadata_text(TextKind.METADATA, reference, DESCRIPTION, {METADATA_KEY: order})
        keys.append(compute_metadata_key(text))
        payloads[index] = encode_texts(((reference, encode_reference_text(order)), (keys[-1], text)))
    records["reference"][indexes] = np.frombuffer(b"".join(keys), "V16")
    return payloads


def _list_account_ids(wallet: Wallet) -> Records:
    return wallet.pack_account_ids().view("V16").ravel()


def _to_words(records: Records) -> Words:
    return records.view(np.uint64).reshape(-1, RECORD_WORDS)
