"""Contention benchmarks: hot accounts compared with uniform load, and live traffic during a payroll."""
