"""Tests of the parts of a router with several processes."""
