"""Detects ids under which two groups posted different transfers.

Neither group can refuse such a transfer, so leaders search for them afterwards.
"""
