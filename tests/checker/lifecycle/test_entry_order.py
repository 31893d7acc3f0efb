"""Tests that an immediate refund between groups follows its payment in the entries of both accounts."""

import pytest

from tests.checker.lifecycle.runner import find_violation
from tests.checker.scenario import parse_script

FLOWS = {
    "single": "post a b 5 id=p#\nreverse a b 2 id=r# of=p#",
    "later leg": "post a c 1 id=f# + post a b 5 id=p#\nreverse a b all id=r# of=p#",
    "own chain": "post a b 5 id=p# + reverse a b 2 id=r# of=p#",
    "two originals": "post b a 5 id=f#\npost a b 5 id=p#\nreverse a b 2 id=r# of=p# + reverse b a 2 id=s# of=f#",
    "new leader": "post a b 5 id=p#\ndepose 0\nreverse a b 2 id=r# of=p#",
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", FLOWS)
def test_immediate_refund_follows_its_payment_through_either_router(name):
    lines = ["account a home=0", "account b home=1", "account c home=1"]
    lines += [FLOWS[name].replace("#", str(number)) for number in range(6)]
    assert find_violation(parse_script("\n".join(lines)), seed=1) is None
