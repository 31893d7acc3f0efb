"""Tests of `router.funding`."""
