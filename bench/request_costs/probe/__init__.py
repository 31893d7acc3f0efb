"""The start-up hook that `bench.request_costs` puts on the PYTHONPATH of the processes that it measures."""
