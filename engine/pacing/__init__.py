"""Decides when a server acts: its turns, the measured duration of a round, deadlines and pauses."""
