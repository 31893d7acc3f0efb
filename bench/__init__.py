"""Benchmarks, load generators and reports. Run one benchmark at a time; runs check that no money was lost."""
