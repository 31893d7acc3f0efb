"""The known differences between one group and several (docs/concepts/groups.md), each with its script.

If a difference is fixed, the test of its script fails until the entry is removed from this list.
"""

from typing import NamedTuple


class Open(NamedTuple):
    """A known kind of difference between one group and several."""

    script: str
    """The file name of the script that reproduces the difference."""
    kinds: tuple[str, ...] = ()
    """Regular expressions for `AccountDifference.kind`.

    A random history is compared only up to a matching difference.
    """
    words: str = ""
    """A regular expression for text that the difference adds to otherwise correct responses.

    Other scripts ignore it.
    """
    is_astray: bool = False
    """Whether the difference occurs only on a leg that names different accounts than its original transfer."""
    is_split: bool = False
    """Whether the difference occurs only on a leg that names a split account."""
    needs_race: bool = False
    """Whether the difference needs one request to overtake another. Its script has one caller, and must pass."""


OPEN = (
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
        needs_race=True,  # The reversal must reach the payer's group before the RELEASE of the refused original.
    ),
    Open("a-refusal-is-listed-where-it-follows"),
    Open("each-bucket-overflows-by-itself", (r"post: (CREDIT|DEBIT)_ACCOUNT_OVERFLOW \| POSTED",), is_split=True),
)
