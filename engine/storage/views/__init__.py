"""The views are read models for statements, past balances and transfer searches, built from the journal in the
background.

They have their own LMDB environment and their own thread, so they do not delay payments. The newest rows are indexed in
memory (`index.tail`), and older rows in immutable runs (`index.run`). The views can be deleted and are then rebuilt.
Every response says how much of the journal they cover.
"""
