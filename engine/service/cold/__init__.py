"""Moves history to cold storage, and keeps the apply thread from waiting for it (`docs/internals/cold-history.md`).

A replica uses these modules only if cluster.yml has a `cold_history` section.
"""
