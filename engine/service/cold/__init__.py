"""Moves history to cold storage, and keeps the apply thread from waiting for it (`docs/internals/cold-history.md`).

These modules have an effect only if the cluster.yml of one of the group's replicas has a `cold_history` section.
"""
