"""Checks that a history gives the same results whether its accounts are in one group or in several.

`scripts/` holds short histories with their expected responses. `play` runs them in virtual time on clusters of the
engine's own nodes and routers. `tests.checker` plays random histories.
"""
