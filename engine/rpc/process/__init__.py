"""Infrastructure shared by all server processes: logs, metrics, traces, signals and shutdown."""
