"""Draws episodes in which a control arrives while a transfer is prepared, and other callers then look for both.

Each episode has its own wallet in group 0. The control's caller gives up early, because its response would wait for
the transfer. The next requests therefore run before any recovery worker finishes that transfer.
"""

import random
from typing import Final

from tests.checker.scenario import Scenario, parse_script

EPISODES: Final = 6
TRANSFERS: Final = (
    "post {w} shop 4 id=t{n}",
    "reserve {w} shop 4 id=t{n}",
    "post {w} shop 3 id=t{n} + post far shop 1 id=u{n}",
    "post far {w} 4 id=t{n} + post {w} shop 4 id=u{n}",
    "post {w} cafe 3 id=t{n} + post cafe shop 1 id=u{n}",
    "commit {w} shop 2 id=t{n} of=h{n}",
    "post {w} shop 3 id=t{n} flags=BALANCING_DEBIT",
)
STOPS: Final = ("frozen", "debit_block=fraud", "debit_block=fraud credit_block=review")
LIMITS: Final = ("most=2/-/-", "most=-/5/-", "balance_max=1", "debit_block=fraud overdraft=9")
OBSERVATIONS: Final = (
    "post {w} cafe 1 id=a{n}",
    "post {w} cafe 3 id=a{n}",
    "post {w} far 3 id=a{n}",
    "post cafe {w} 1 id=a{n}",
    "update {w} version=1 id=a{n} description=late",
    "read {w}",
    "read {w},shop",
)
_BRIEFLY: Final = "@other @timeout=30 @once"


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng = random.Random(f"controls {seed}")
    lines = ["groups 3", "account cafe home=0", "account shop home=1", "account far home=2"]
    lines += [f"jitter {rng.choice((0, 0, 10))}"]
    for number in range(EPISODES):
        draw_episode = rng.choice((_stop, _stop, _stop, _limit, _force, _reverse, _name_two_sources))
        lines += (line.format(w=f"wallet{number}", n=number) for line in [*draw_episode(rng), "audit"])
    return parse_script("\n".join(lines))


def _open_wallet(options: str = "") -> list[str]:
    opening = f"account {{w}} home=0 limit=debits {options}"
    return [opening, "post cafe {w} 6 id=f{n}", "reserve {w} shop 2 id=h{n}"]


def _interrupt(rng: random.Random, transfer: str, *rivals: str) -> list[str]:
    """Stop a transfer's router between two steps, and let the rivals run."""
    return [f"{transfer} ! stop {rng.choice((2, 2, 2, 3, 4))}", *(f"& {rival}" for rival in rivals)]


def _observe(rng: random.Random) -> list[str]:
    return [f"{rng.choice(OBSERVATIONS)} @other", "read shop @other"]


def _stop(rng: random.Random) -> list[str]:
    update = f"update {{w}} version=1 id=c{{n}} {rng.choice(STOPS)} {_BRIEFLY}"
    split = ["split {w} @other"] * (rng.random() < 0.25)
    return _open_wallet() + split + _interrupt(rng, rng.choice(TRANSFERS), update, *_observe(rng))


def _limit(rng: random.Random) -> list[str]:
    update = f"update {{w}} version=1 id=c{{n}} {rng.choice(LIMITS)} {_BRIEFLY}"
    return _open_wallet() + _interrupt(rng, rng.choice(TRANSFERS), update, *_observe(rng))


def _force(rng: random.Random) -> list[str]:
    payee = rng.choice(("cafe", "far"))
    forced = [f"post {{w}} {payee} 1 id=c{{n}}x{index} flags=FORCE" for index in range(rng.choice((3, 12)))]
    rivals = f"{' ; '.join(forced)} @other", "read shop @other"
    return _open_wallet(rng.choice(("", "overdraft=50 most=-/7/-"))) + _interrupt(rng, rng.choice(TRANSFERS), *rivals)


def _reverse(rng: random.Random) -> list[str]:
    """Use up a velocity limit, and pay again after the other group shows the refund."""
    lines = [*_open_wallet("overdraft=50 most=-/6/-"), "post {w} shop 4 id=p{n}", "wait 0.3"]
    rivals = "read shop @other", "post {w} cafe 3 id=a{n} @other"
    return lines + _interrupt(rng, "reverse {w} shop 4 id=t{n} of=p{n}", *rivals)


def _name_two_sources(rng: random.Random) -> list[str]:
    """Give the payee of a payment from two sources a maximum balance that the payment fits."""
    payment = "post promo{n} {w} 9 id=t{n} flags=BALANCING_DEBIT + post cafe {w} 9 id=u{n} flags=REMAINDER"
    lines = ["account {w} home=0", "account promo{n} home=1 limit=debits", f"{payment} ! stop {rng.randint(1, 3)}"]
    return [*lines, "& update {w} version=1 id=c{n} balance_max=15 @other"]
