"""The Numba decorators, the CPU intrinsics and the cache of machine code."""
