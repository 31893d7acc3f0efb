"""Splits and refunds in euros, placements and keyed ids, with the results that every client must compute."""

from typing import Final, NamedTuple


class SplitVector(NamedTuple):
    """An amount to divide. Recipients are identified by their position in `shares`."""

    amount: str
    shares: list[str]
    parts: dict[int, str] | None
    """The amount of each recipient, or None if the split is invalid."""
    by: str = "shares"
    remainder_to: int | None = None


class RefundVector(NamedTuple):
    """A chain, and a series of refunds that together reverse all of it."""

    legs: list[tuple[str, str, str]]
    """The debit account, credit account and amount of each leg."""
    refunds: list[tuple[str, list[str] | None]]
    """The amount of each refund with the amounts of its reversals, or None if the refund is invalid."""


SPLITS: Final = (
    SplitVector("1.00", ["1", "1", "1"], {0: "0.34", 1: "0.33", 2: "0.33"}),
    SplitVector("0.05", ["3", "7"], {0: "0.02", 1: "0.03"}),
    SplitVector("0.10", ["0.5", "1.000"], {0: "0.03", 1: "0.07"}),
    SplitVector("0.01", ["0", "1", "1"], {1: "0.01"}),
    # A float cannot tell these shares apart, and cannot hold the next amount.
    SplitVector("0.01", ["1", "1.000000000000000000000000000001"], {1: "0.01"}),
    SplitVector("184467440737095516.17", ["1", "2"], {0: "61489146912365172.06", 1: "122978293824730344.11"}),
    SplitVector("1.00", ["0", "0"], None),
    SplitVector("1.00", ["2", "-1"], None),
    SplitVector("0.001", ["1"], None),
    SplitVector("2.00", ["25", "75"], {0: "0.50", 1: "1.50"}, "percentages"),
    SplitVector("64.95", ["2.9"], {0: "1.88", 2: "63.07"}, "percentages", 2),
    SplitVector("0.03", ["10", "50"], {0: "0.02", 1: "0.01"}, "percentages", 0),
    SplitVector("1.00", ["99.99"], None, "percentages"),
    SplitVector("1.00", ["60", "41"], None, "percentages", 2),
)

EXCEEDS_REST: Final = []
"""The legs of a refund above what is left. The server refuses it, whereas the offline functions reject it."""
REFUNDS: Final = (
    RefundVector(
        [("buyer", "escrow", "1.00"), ("escrow", "ann", "0.60"), ("escrow", "ben", "0.40"), ("ann", "fees", "0.06")],
        [
            ("1.01", None),
            ("0", None),
            ("0.01", ["0.01", "0.01"]),
            ("0.49", ["0.03", "0.20", "0.29", "0.49"]),
            ("0.51", EXCEEDS_REST),
            ("0.50", ["0.03", "0.20", "0.30", "0.50"]),
        ],
    ),
    # The seller passes on more than it received, so part of the last leg comes from outside the chain.
    RefundVector(
        [("promo", "seller", "0.05"), ("buyer", "seller", "0.05"), ("seller", "courier", "0.20")],
        [("0.02", ["0.02", "0.01"]), ("0.18", ["0.18", "0.05", "0.04"])],
    ),
    # The fee is listed before the sale that pays for it.
    RefundVector(
        [("seller", "fees", "0.10"), ("buyer", "seller", "1.00")],
        [("1.01", None), ("0.50", ["0.05", "0.50"]), ("0.50", ["0.05", "0.50"])],
    ),
    # Part of the money flows back to the buyer.
    RefundVector(
        [("buyer", "escrow", "1.00"), ("escrow", "ann", "0.90"), ("escrow", "buyer", "0.10")],
        [("0.50", ["0.05", "0.45", "0.50"]), ("0.50", ["0.05", "0.45", "0.50"])],
    ),
    RefundVector(
        [("buyer", "seller", "184467440737095516.16"), ("seller", "fees", "0.03")],
        [
            ("92233720368547758.08", ["0.02", "92233720368547758.08"]),
            ("92233720368547758.08", ["0.01", "92233720368547758.08"]),
        ],
    ),
)


class PlacementVector(NamedTuple):
    """The slots of accounts under one placement. Hash version 3 is version 2 with placement keys."""

    hash_version: int
    seed: int
    slots: dict[str, int]


PLACEMENTS: Final = (
    PlacementVector(
        1,
        17375808098319191535,
        {
            "a6d7c987-4b9c-8022-8912-50fd349ace59": 970,
            "79d93bea-4b9c-2ace-b15a-ec5a0a3438e6": 3113,
            "70a70e3b-4b9c-2ace-b182-10a235d7e469": 331,
            "019b83c0-ffff-7fff-bfff-ffffffffffff": 1269,
        },
    ),
    PlacementVector(
        2,
        77,
        {
            "a6d7c987-4b9c-8022-8912-50fd349ace59": 3886,
            "79d93bea-4b9c-2ace-b15a-ec5a0a3438e6": 3059,
            "70a70e3b-4b9c-2ace-b182-10a235d7e469": 1721,
            "019b83c0-ffff-7fff-bfff-ffffffffffff": 1459,
        },
    ),
    PlacementVector(
        3,
        17375808098319191535,
        {
            "a6d7c987-4b9c-8022-8912-50fd349ace59": 176,
            "79d93bea-4b9c-2ace-b15a-ec5a0a3438e6": 2363,
            "70a70e3b-4b9c-2ace-b182-10a235d7e469": 2363,
            "019b83c0-ffff-7fff-bfff-ffffffffffff": 3777,
        },
    ),
)


class KeyedIdVector(NamedTuple):
    """The permanent result of `id_for`, which is None if the arguments are invalid."""

    parent: str
    label: str
    id: str | None


KEYED_IDS: Final = (
    KeyedIdVector("79d93bea-4b9c-2ace-b15a-ec5a0a3438e6", "order-17", "7c409f99-4b9c-2ace-b17f-f8721203c217"),
    KeyedIdVector("7c409f99-4b9c-2ace-b17f-f8721203c217", "1", "be717dda-4b9c-2ace-b14d-4ada7957a449"),
    KeyedIdVector("79D93BEA-4B9C-2ACE-B15A-EC5A0A3438E6", "Zoe\u0308", "3d86ad08-4b9c-2ace-b161-17bd20efc62c"),
    KeyedIdVector("79d93bea-4b9c-2ace-b15a-ec5a0a3438e6", " fee", None),
    KeyedIdVector("a6d7c987-4b9c-8022-8912-50fd349ace59", "order-17", None),
)
