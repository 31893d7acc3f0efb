"""Plays one history with its accounts in one, two and three groups, and compares the responses."""
