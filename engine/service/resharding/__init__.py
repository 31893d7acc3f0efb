"""A new group takes over a half of another one's accounts while both serve (`engine.core.reshard_history`)."""
