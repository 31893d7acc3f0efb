"""Moves history to cold storage if cluster.yml has a `cold_history` section (`docs/internals/cold-history.md`)."""
