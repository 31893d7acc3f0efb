"""Runs one router as several worker processes behind the same ports, because one Python process uses only one core.

1. The supervisor reserves the router's ports, so that an unrelated router cannot listen on them.
2. It forks the workers. Each worker is a complete router that listens with SO_REUSEPORT, and the kernel assigns each
   new connection to one of the workers.
3. It forks one more process, which serves the metrics of all workers.

A request never passes from one worker to another. Workers are as independent as separate routers, so the death of a
worker has the same effect as the death of a router: callers retry with the same ids, and recovery workers finish the
open transactions. Workers share only readiness and the callers' transfer rates (`shared_state`).
"""
