"""The plumbing of every server process: logs, counters, limits on open files, signals and shutdown."""
