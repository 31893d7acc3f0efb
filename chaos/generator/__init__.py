"""The one generator of public operations, for `posting-engine chaos` and for the project's checkers.

- `operations` defines the writes, reads and cluster changes as data.
- `features` draws the subset of features that a seed uses.
- `limits` lists the documented limits, and draws sizes at them and just beyond them.
- `transfers` and `reads` draw single requests.
- `conditions` encodes the legs that test balances, and `locks` moves the period lock.
- `flows` combines requests into short sequences, and sequences into histories.
- `contests` draws rounds of concurrent callers on a few accounts with random controls.
- `additions` adds the operations that move no money to a history.

The generator sends nothing and predicts no response. Each checker plays the operations and validates them itself.
"""
