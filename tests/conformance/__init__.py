"""Scenarios that every client must pass. See docs/internals/conformance.md."""
