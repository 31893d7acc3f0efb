"""Keeps old journal blocks in a folder or an S3-compatible bucket. `docs/internals/cold-history.md` has the design."""
