"""The settings of an account: its controls, velocity limits, name and metadata."""
