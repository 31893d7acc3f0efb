"""Divides an amount into parts that add up exactly, and gives a chain's legs their ids.

These functions call no server. The same arguments always give the same result, so a retry repeats the same chain.
"""

from collections.abc import Mapping, Sequence
from decimal import Decimal

from postingengine.common.amounts import Amount, minor_units
from postingengine.common.faults import invalid
from postingengine.common.leg_ids import id_for, require_placement_key
from postingengine.common.transfers import Transfer, copy_with
from postingengine.common.weights import Share, to_fractions, weigh_percentages


def key_legs(legs: Sequence[Transfer]) -> list[Transfer]:
    """Return a chain's legs with the placement key of the first id: leg `k` gets the id `id_for(first id, "k")`.

    The first leg keeps its id. Use it on the result of a helper such as `refund_in_proportion`. A retry must use it
    too, or it gets a conflict. Raises `InvalidItem` if there are several legs and the first id has no placement key.
    """
    if len(legs) < 2:
        return list(legs)
    first_id = require_placement_key(legs[0].id, "id")
    return [legs[0], *(copy_with(leg, id=id_for(first_id, str(index))) for index, leg in enumerate(legs[1:], 1))]


def split_by_shares[Key](amount: Amount, shares: Mapping[Key, Share], *, scale: int | None = None) -> dict[Key, int]:
    """Divide an amount in proportion to `shares`, and return each key's part in minor units.

    The parts add up to the amount. Each is rounded down, and the remaining minor units go to the parts that lost the
    most, or to the earlier key if two lost the same. Keys whose part is zero are omitted, because a transfer of zero is
    invalid. For a `Decimal` amount, pass the ledger's number of decimal places as `scale`. Raises `InvalidItem`.
    """
    total = to_minor_units(amount, scale)
    weights = to_fractions(shares, "shares")
    if not (total_weight := sum(weights.values())):
        raise invalid("shares must have at least one value above zero", "shares")
    exact_parts = {key: total * weight / total_weight for key, weight in weights.items()}
    parts = {key: int(exact_part) for key, exact_part in exact_parts.items()}
    by_loss = sorted(parts, key=lambda key: parts[key] - exact_parts[key])
    for key in by_loss[: total - sum(parts.values())]:
        parts[key] += 1
    return {key: part for key, part in parts.items() if part}


def split_by_percentages[Key](
    amount: Amount, percentages: Mapping[Key, Share], *, remainder_to: Key | None = None, scale: int | None = None
) -> dict[Key, int]:
    """Divide an amount by percentages, and round as `split_by_shares` does.

    The percentages must add up to 100, unless `remainder_to` names the key that receives the rest. Raises
    `InvalidItem`.
    """
    return split_by_shares(amount, weigh_percentages(percentages, remainder_to), scale=scale)


def to_minor_units(amount: Amount, scale: int | None) -> int:
    """Convert an amount to minor units. A `Decimal` needs `scale`, because no server is at hand to supply it."""
    if isinstance(amount, Decimal) and scale is None:
        raise invalid(
            f"the amount {amount} is a Decimal, so pass the ledger's decimal places, such as scale=2", "scale"
        )
    return minor_units(amount, scale or 0)
