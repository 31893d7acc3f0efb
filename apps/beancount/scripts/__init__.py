"""Scripts that run as subprocesses and are never imported, because each uses a program whose licence forbids linking to
it.
"""
