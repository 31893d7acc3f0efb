"""Watches a replica's data folder, its store size and the balance of its books."""
