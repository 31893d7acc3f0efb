"""Posting batches over groups: each chain by the cheapest way that is right."""
