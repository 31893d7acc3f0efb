"""The known differences between one group and several (docs/concepts/groups.md), each with its script.

A script that passes again fails its test until its entry is taken off the list.
"""

from typing import NamedTuple


class Open(NamedTuple):
    """One kind of difference."""

    script: str
    """Its small history, by file name."""
    kinds: tuple[str, ...] = ()
    """How random histories show it: regular expressions for `Difference.kind`. They are compared so far."""
    words: str = ""
    """A regular expression for what it adds to answers that are right otherwise. Other scripts do not mind it."""
    is_astray: bool = False
    """Whether only a leg shows it that names other accounts than what it follows."""
    is_split: bool = False
    """Whether only a leg shows it that names an account which was split before."""


OPEN = (
    Open("a-chain-follows-what-lives-elsewhere", (".*CHAIN_OF_SEVERAL_DECIDERS",)),
    Open("a-chain-takes-what-is-left", (".*BALANCING_IN_CHAIN",)),
    Open("what-is-followed-is-far-away", (r"post: (FOLLOWED|CREDIT_ACCOUNT|DEBIT_ACCOUNT)_\w+ \| FOLLOWED_MISSING",)),
    Open(
        "an-account-is-unknown-where-it-follows",
        (r"post: (CREDIT|DEBIT)_ACCOUNT_(UNKNOWN|OF_ANOTHER_LEDGER) \| FOLLOWED_\w+",),
        is_astray=True,
    ),
    Open(
        "what-was-refused-is-followed-with-other-accounts",
        (r"post: FOLLOWED_MISSING \| FOLLOWED_(CREDIT|DEBIT)_ACCOUNT_DIFFERS",),
        is_astray=True,
    ),
    Open("a-refusal-is-listed-where-it-follows"),
    Open(
        "two-split-accounts-of-one-home-are-balanced-beside-a-hold", (r"post: .* \| no answer: BALANCING_OUT_OF_REACH",)
    ),
    Open("a-chain-needs-what-it-frees-in-two-buckets", (r"post: .* \| no answer: FUNDS_IN_ANOTHER_BUCKET",)),
    Open("each-bucket-overflows-by-itself", (r"post: (CREDIT|DEBIT)_ACCOUNT_OVERFLOW \| POSTED",), is_split=True),
    Open("a-split-account-is-frozen-before-it-is-closed", (r"update: \w+ \| no answer: ACCOUNT_NOT_FROZEN",)),
    Open("a-batch-is-booked-in-its-order"),
)
