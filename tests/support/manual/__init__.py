"""Runs the manual's examples."""
