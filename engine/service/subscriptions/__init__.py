"""Subscriptions: the events of a group, told as they happen to whoever follows them, off the apply thread."""
