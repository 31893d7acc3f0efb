"""The time with which a leader stamps its log records: the group's clock, and the time that all groups share."""
