"""Interrupts a few operations at each call between servers in turn. See docs/internals/interleavings.md."""
