"""The manual. This file makes its reference generator importable."""
