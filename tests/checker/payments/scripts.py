"""Runs short scripts of payments on a fixed set of accounts."""

import re

from tests.checker.history import History
from tests.checker.modes import MODES
from tests.checker.scenario import parse_script

ACCOUNTS = """
groups 3
account bank home=0
account promo home=1 limit=debits
account cash home=2 limit=debits
account shop home=2
account fees home=1
post bank promo 5 id=f1 ; post bank cash 50 id=f2
"""
CALL_NUMBERS = range(2, 11)
"""The calls from the last lookup of the payment to the last step of its legs."""


def check(script: str, call_number: int = 0, seed: int = 1) -> History:
    """Run a script on three groups, or on one if the script has the line `groups 1`."""
    accounts = re.sub(r"groups 3| home=\d", "", ACCOUNTS) if "groups 1" in script else ACCOUNTS
    return MODES["payments"].check(parse_script(accounts + script).at_call(call_number), seed)


def play(script: str, call_number: int = 0, seed: int = 1) -> History:
    history = check(script, call_number, seed)
    assert (history.violation, history.known) == (None, set()), f"{history.violation}\n{history.format()}"
    return history
