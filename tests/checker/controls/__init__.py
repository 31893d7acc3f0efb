"""Lets freezes, blocks, limits and forced payments meet transfers that are prepared but undecided."""
