"""Measures how throughput grows with the number of groups, by giving each group an equal part of one computer.

1. An emulated *machine* holds one group's leader and one router. Each follower has a machine of its own (`machines`).
2. If the computer has enough cores, each machine gets one. Otherwise it gets a CPU quota, and the clocks of all servers
   and clients are slowed by the same factor, so that timeouts and idle work keep their proportion (`slow_clock`).
3. Each group adds one client process, which has no CPU limit and serves all customers (`loads`, `batch_callers`).
   The placement of the customers' accounts is one of the `layouts`.
4. `cluster_run` measures the loads on one cluster, and `results` compares each cluster with one group.

If neither limit is possible, the result is a projection from the CPU time of the busiest machine.
"""
