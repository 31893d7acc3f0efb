"""Starts nodes and routers by forking one process that has already imported all their code.

A forked process starts in a tenth of the time, and shares the memory pages that it does not modify.
"""
