"""Parses weighted mixes of flows, such as `balance=4,fee`."""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from bench.harness.flows.catalog import FLOWS, READ_FLOWS

NAMED_MIXES: Final = {
    "app": "balance=40,recent=10,lookup=5,described=10,fee=15,card=10,promo=4,declined=4,refund=2",
    "all": ",".join(FLOWS),
}
_WEIGHT: Final = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")


class Mix(NamedTuple):
    """A mix as the user wrote it, and the share of each flow. The shares add up to 1."""

    name: str
    shares: Mapping[str, float]

    @property
    def has_writes(self) -> bool:
        """Whether any flow of the mix posts a transfer."""
        return not self.shares.keys() <= READ_FLOWS.keys()

    def with_gifts(self, share: float) -> Mix:
        """Return the mix with this share of its payments replaced by gifts, which cross groups."""
        replaced = {flow: weight * share for flow, weight in self.shares.items() if flow not in READ_FLOWS}
        shares = {flow: weight - replaced.get(flow, 0) for flow, weight in self.shares.items()}
        shares["gift"] = shares.get("gift", 0) + sum(replaced.values())
        return Mix(self.name, {flow: weight for flow, weight in shares.items() if weight})


def parse_mix(text: str, flows: Collection[str] = FLOWS, named_mixes: Mapping[str, str] = NAMED_MIXES) -> Mix:
    """Parse comma-separated flows or named mixes, each with an optional `=WEIGHT`. Raises ValueError."""
    weights = defaultdict[str, float](float)
    for item in text.split(","):
        name, has_weight, weight = (part.strip() for part in item.partition("="))
        if name not in flows and name not in named_mixes:
            raise ValueError(f"{name!r} is not a flow: choose from {', '.join([*named_mixes, *flows])}")
        if has_weight and not (_WEIGHT.fullmatch(weight) and float(weight)):
            raise ValueError(f"the weight of {name} must be a number above 0, as in {name}=10; got {weight!r}")
        shares = parse_mix(named_mixes[name], flows).shares if name in named_mixes else {name: 1.0}
        for flow, share in shares.items():
            weights[flow] += share * float(weight or 1)
    total = sum(weights.values())
    return Mix(text, {flow: weight / total for flow, weight in weights.items()})
