"""Batch jobs such as payroll, fees and interest, built as a client of the engine.

A job is a list of transfers whose ids are derived from the job and the account. It can therefore be run again after any
crash, and each transfer is still posted once.
"""
