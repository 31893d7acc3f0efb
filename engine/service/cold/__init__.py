"""Moves history to cold storage, and keeps the apply thread from waiting for it (`docs/internals/cold-history.md`).

These modules have an effect only if cluster.yml has a `cold_history` section.
"""
