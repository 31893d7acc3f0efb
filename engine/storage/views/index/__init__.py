"""The indexes of the views: the tail in memory, and the immutable runs that are built from the tail."""
