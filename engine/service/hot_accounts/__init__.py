"""Finds the accounts that cause most of a group's load, and recommends which to split.

The leader measures this locally, outside the replicated state.
"""
