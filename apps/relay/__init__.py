"""The relay: carries the engine's events into other systems. `running.py` reads them, and each sink has its file."""
