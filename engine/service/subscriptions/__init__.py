"""Subscriptions: streams a group's events to subscribers as they happen, without using the apply thread."""
