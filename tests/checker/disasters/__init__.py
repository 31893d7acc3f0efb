"""Combines diverging Raft logs, wrong clocks, lost majorities, restores and added groups in one history."""
