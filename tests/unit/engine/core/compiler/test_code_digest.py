"""Tests that the cache key of a compiled function covers each kind of value that Numba compiles in."""

from collections import namedtuple
from enum import IntEnum
from types import FunctionType, ModuleType

import numpy as np
import pytest
from numba import types

from engine.core.compiler.code_digest import compute_code_digest
from engine.core.compiler.jit import helper
from engine.core.kernel.arrays import U64_TYPE

IMPORTED = None


def read_imported():
    return IMPORTED.FLAG


def build_function(imported):
    return FunctionType(read_imported.__code__, {"IMPORTED": imported, "__name__": __name__})


def build_module(flag):
    module = ModuleType("flags")
    module.FLAG = flag
    return module


BUILDERS = {
    "integer": int,
    "NumPy integer": np.uint64,
    "tuple": lambda number: (0, (number,)),
    "long array": lambda number: np.arange(5000) == 2500 + number,
    "enum": lambda number: IntEnum("Flags", {"FLAG": number}),
    "module attribute": build_module,
    "constant of a nested helper": lambda number: helper(build_function(helper(build_function(number)))),
}


@pytest.mark.parametrize("kind", BUILDERS)
def test_jit_cache_key_changes_with_the_value_of_an_imported_constant(kind):
    first, same, changed = (compute_code_digest(build_function(BUILDERS[kind](number))) for number in (1, 1, 2))
    assert first == same != changed


def test_jit_cache_key_changes_with_the_field_order_of_a_named_tuple_argument():
    signatures = [(types.NamedTuple([U64_TYPE] * 2, namedtuple("Pair", fields)),) for fields in ("a b", "b a")]
    assert len({compute_code_digest(read_imported, signature) for signature in signatures}) == 2


def test_jit_cache_key_changes_if_the_function_or_its_named_tuple_moves_to_another_module():
    digests = {
        compute_code_digest(
            FunctionType(read_imported.__code__, {"__name__": function_module}),
            (types.NamedTuple([U64_TYPE] * 2, namedtuple("Pair", "a b", module=tuple_module)),),
        )
        for function_module, tuple_module in [("old", "old"), ("new", "old"), ("old", "new")]
    }
    assert len(digests) == 3
