"""Commands that run a cluster on this machine, and the supervisor that starts, restarts and upgrades its processes."""
