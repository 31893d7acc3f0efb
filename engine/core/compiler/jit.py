"""The Numba decorators that compile the kernel's entry points and the helpers that they call.

Each function's cache folder is named after a digest of the sources and constants that it uses, because Numba would
otherwise load stale machine code (`engine.core.compiler.code_digest`). By default Numba also ties its cache to one CPU
model and one source path. `engine.core.compiler.machine_code` explains why this cache is portable instead.
"""

import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn, cast

import llvmlite.binding as llvm  # type: ignore[import-untyped]
import numba
from llvmlite import ir
from numba import types
from numba.core import cgutils, config
from numba.core.caching import UserProvidedCacheLocator
from numba.core.codegen import JITCodeLibrary
from numba.core.compiler import Compiler
from numba.core.registry import CPUDispatcher
from numba.core.typeconv.castgraph import Conversion
from numba.core.typing.templates import AttributeTemplate, infer_getattr
from numba.extending import NativeValue, lower_getattr_generic, models, register_model, unbox

from engine.core.compiler.claims import claim_entry_point
from engine.core.compiler.code_digest import compute_code_digest, compute_file_digest
from engine.core.compiler.machine_code import detect_cpu_level, find_cache_root
from engine.core.compiler.typing_cache import install_typing_cache

# By default, Numba optimizes each helper and generates machine code for it, although only entry points are called.
#
# The classes below do that work once per entry point, which halves the compile time. They depend on Numba's internals,
# so they are used only with releases known to work. Other releases compile the same source with the default pipeline.

IS_SUPPORTED_NUMBA: Final = numba.__version__.startswith("0.68.")
_WRAPPER: Final = "_ZN7cpython"
"""The prefix of the symbol through which Python calls a compiled function."""
_UNUSED_PASSES: Final = ("inline_closure_likes", "nopython_rewrites")
"""Numba's optimizations of closures and array expressions. The kernel has neither, but searching takes time."""

if IS_SUPPORTED_NUMBA:
    install_typing_cache()


class _NoEnvironment:
    """A stub Numba code generator for kernel helper functions, which Python never calls and so need no environment."""

    def set_env(self, name: str, environment: Any) -> None:
        """Do nothing, because a helper has no machine code in which Numba could set the environment's address."""


class _HelperLibrary(JITCodeLibrary):
    """A Numba code library that keeps a kernel helper function as unoptimized LLVM IR, to be optimized with its
    callers.
    """

    codegen = _NoEnvironment()

    def _optimize_final_module(self) -> None:
        """Skip optimization, because the helper is optimized as part of each entry point."""

    def _finalize_final_module(self) -> None:
        self._finalize_dynamic_globals()  # type: ignore[no-untyped-call]
        self._finalized = True

    def get_pointer_to_function(self, name: str) -> int:
        """Return 0, which tells Numba that the function has no machine code of its own."""
        return 0


class _EntryLibrary(JITCodeLibrary):
    """A Numba code library for a kernel function that Python calls.

    Its helper functions get internal linkage, so that LLVM drops unused code.
    """

    def _optimize_final_module(self) -> None:
        for function in self._final_module.functions:
            if not function.is_declaration and function.linkage == llvm.Linkage.linkonce_odr:
                function.linkage = llvm.Linkage.internal
        super()._optimize_final_module()  # type: ignore[no-untyped-call]

    def serialize_using_object_code(self) -> tuple[str, str, tuple[bytes, bytes]]:
        """Return the machine code and the name of its Python wrapper for the cache. Numba calls this method.

        By default, Numba also stores the LLVM bitcode, so that other compiled functions can inline it. Parsing that
        bitcode would take a third of a server's import time. Loading the machine code only needs the wrapper's name, so
        the stored bitcode contains just a placeholder variable with that name.
        """
        wrappers = (function.name for function in self._final_module.functions if function.name.startswith(_WRAPPER))
        symbols = "\n".join(f'@"{name}" = linkonce_odr global i8 0' for name in wrappers)
        machine_code = self._get_compiled_object()  # type: ignore[no-untyped-call]
        return self.name, "object", (machine_code, llvm.parse_assembly(symbols).as_bitcode())

    def _get_module_for_linking(self) -> NoReturn:
        """Refuse to link an entry point into other compiled code, because the cache has no bitcode for it."""
        raise TypeError(f"compiled code calls the entry point {self.name}: move the shared code into a @helper")


class _LargeEntryLibrary(_EntryLibrary):
    """A Numba code library for a large kernel function that Python calls.

    LLVM decides which helper functions to inline.
    """

    def _optimize_final_module(self) -> None:
        text = str(self._final_module).replace(" alwaysinline ", " inlinehint ")
        name, self._final_module = self._final_module.name, llvm.parse_assembly(text)
        self._final_module.name = name
        super()._optimize_final_module()


class _CustomLibraryCompiler(Compiler):
    """The base of Numba compiler pipelines that emit into a custom code library."""

    library: type[JITCodeLibrary]

    def define_pipelines(self) -> Any:
        """Install the custom code library, and return the passes that the kernel needs. Numba calls this method."""
        state = self.state
        state.library = self.library(state.targetctx.codegen(), state.func_id.func_qualname)
        state.library.enable_object_caching()
        (pipeline,) = super().define_pipelines()  # type: ignore[no-untyped-call]
        pipeline.passes = [(step, title) for step, title in pipeline.passes if step.name() not in _UNUSED_PASSES]
        pipeline.finalize()
        return [pipeline]


class HelperCompiler(_CustomLibraryCompiler):
    """The Numba compiler pipeline for kernel helpers."""

    library = _HelperLibrary


class EntryCompiler(_CustomLibraryCompiler):
    """The Numba compiler pipeline for kernel entry points."""

    library = _EntryLibrary


class LargeEntryCompiler(_CustomLibraryCompiler):
    """The Numba compiler pipeline for large entry points that are rarely the bottleneck. It inlines less."""

    library = _LargeEntryLibrary


class _HelperDispatcher(CPUDispatcher):
    """A kernel helper that is compiled once per combination of argument types.

    By default, Numba compiles a function again for each constant that a caller passes. That gains nothing, because LLVM
    propagates the constants after it has inlined the helper.
    """

    def get_call_template(self, args: Any, kws: Any) -> Any:
        """Compile the helper for a call, without the values of constant arguments. Numba calls this method."""
        return super().get_call_template(tuple(map(types.unliteral, args)), kws)


# Numba passes a tuple of arrays field by field, which copies 400 words for the ledger state and a batch at every call
# that is not inlined. With the type below, the tuple stays on the entry point's stack and helpers receive its address.


class TupleByAddress(types.Type):
    """The Numba type of a named tuple of arrays that is passed by address. Compiled code may only read its fields."""

    def __init__(self, fields: Sequence[types.Array], tuple_class: type) -> None:
        """Create the type. `fields` lists the array types in the field order of `tuple_class`."""
        self.tuple_type: Any = types.NamedTuple(fields, tuple_class)  # type: ignore[no-untyped-call]
        super().__init__(f"&{self.tuple_type}")

    @property
    def mangling_args(self) -> tuple[str, tuple[int]]:
        """The type's part in symbol names. By default, it would list all fields and fill most of the machine code."""
        return self.tuple_type.instance_class.__name__, (zlib.crc32(self.name.encode()),)

    def can_convert_from(self, context: Any, other: Any) -> Any:
        """Tell Numba that the plain named tuple, which Python passes to an entry point, converts safely to this
        type.
        """
        return Conversion.safe if other == self.tuple_type else None


@register_model(TupleByAddress)
class _AddressModel(models.PrimitiveModel):
    """The Numba data model that represents a `TupleByAddress` as a pointer to bytes.

    A pointer to the tuple's own type would repeat that type's long definition in every instruction that uses it.
    """

    def __init__(self, manager: Any, address_type: TupleByAddress) -> None:
        super().__init__(manager, address_type, cgutils.voidptr_t)  # type: ignore[no-untyped-call]


@unbox(TupleByAddress)  # type: ignore[no-untyped-call, untyped-decorator]
def _unbox_to_stack(address_type: TupleByAddress, python_tuple: Any, boxing: Any) -> Any:
    """Emit code that stores each array as soon as it is unboxed, because LLVM is slow on one value of 400 words."""
    builder, is_error = boxing.builder, cgutils.false_bit
    address = cgutils.alloca_once(builder, boxing.context.get_value_type(address_type.tuple_type))  # type: ignore[no-untyped-call]
    for field, array_type in enumerate(address_type.tuple_type):
        array = boxing.unbox(array_type, boxing.pyapi.tuple_getitem(python_tuple, field))
        builder.store(array.value, cgutils.gep_inbounds(builder, address, 0, field))  # type: ignore[no-untyped-call]
        is_error = builder.or_(is_error, array.is_error)
    return NativeValue(builder.bitcast(address, cgutils.voidptr_t), is_error)  # type: ignore[no-untyped-call]


@infer_getattr
class _FieldResolver(AttributeTemplate):
    """Resolves the types of a `TupleByAddress`'s fields for Numba."""

    key = TupleByAddress

    def generic_resolve(self, address_type: TupleByAddress, name: str) -> Any:  # type: ignore[override]
        """Return the type of the named field, or None if there is no such field. Numba calls this method."""
        return dict(zip(address_type.tuple_type.fields, address_type.tuple_type, strict=True)).get(name)


@lower_getattr_generic(TupleByAddress)  # type: ignore[no-untyped-call, untyped-decorator]
def _lower_field_access(context: Any, builder: Any, address_type: TupleByAddress, address: Any, name: str) -> Any:
    tuple_address = builder.bitcast(address, context.get_value_type(address_type.tuple_type).as_pointer())
    return _load_invariant_field(builder, tuple_address, address_type.tuple_type.fields.index(name))


def _load_invariant_field(builder: Any, tuple_address: Any, field: int) -> Any:
    """Emit loads for a tuple field, marked as invariant so that LLVM does not reload the field after every store."""
    address = cgutils.gep_inbounds(builder, tuple_address, 0, field)  # type: ignore[no-untyped-call]
    field_type = address.type.pointee
    if not isinstance(field_type, ir.Aggregate):
        word = builder.load(address)
        word.set_metadata("invariant.load", builder.module.add_metadata([]))
        return word
    value = field_type(ir.Undefined)
    for element_index in range(len(field_type.elements)):
        value = builder.insert_value(value, _load_invariant_field(builder, address, element_index), element_index)
    return value


_CONFIG: Any = config  # Typed as Any because Numba creates its attributes at import time.
_CONFIG.CPU_NAME, _CONFIG.CPU_FEATURES = detect_cpu_level(), _CONFIG.CPU_FEATURES or ""
# Numba's runtime is disabled because its reference counting takes nine tenths of the time. This is safe because the
# kernel allocates no arrays, and the caller owns all arrays for the duration of the call.
_COMMON_OPTIONS: Final[dict[str, Any]] = {"error_model": "numpy", "_nrt": False}
_ENTRY_OPTIONS: Final[dict[str, Any]] = {**_COMMON_OPTIONS, "nogil": True, "no_cfunc_wrapper": True}
# Helpers are never called from Python, and compile much faster without the wrappers for such calls.
_HELPER_OPTIONS: Final[dict[str, Any]] = {**_COMMON_OPTIONS, "no_cpython_wrapper": True, "no_cfunc_wrapper": True}
REQUEST_ROWS_TYPE: Final = types.Array(types.uint64, 2, "A", readonly=True, aligned=False)
"""The Numba type of transfers that may still lie in a request, where they are read-only and start at any address."""
CONTIGUOUS_REQUEST_ROWS_TYPE: Final = types.Array(types.uint64, 2, "C", readonly=True, aligned=False)
_COMPILER_DIGEST: Final = compute_file_digest(__file__)
_LARGE: Final = ("apply_step_batch", "replay_step_rows")


class PortableCacheLocator(UserProvidedCacheLocator):
    """A Numba cache locator whose folder does not depend on the source's absolute path, so that the cache can
    be moved.
    """

    def __init__(self, function: Callable[..., Any], source: str) -> None:
        """Locate the cache for a function defined in the file `source`. Numba calls this method."""
        super().__init__(function, source)  # type: ignore[no-untyped-call]
        self._cache_path = _CONFIG.CACHE_DIR

    @classmethod
    def from_function(cls, function: Callable[..., Any], source: str) -> PortableCacheLocator:
        """Create a locator without checking that the folder is writable, because a read-only cache is already
        complete.
        """
        return cls(function, source)


def _forbid_floats(compiled: Any) -> None:
    """Raise TypeError if newly compiled code uses floating point, which would make amounts inexact.

    Numba converts to float when an expression mixes signed and unsigned 64-bit integers.
    """
    for code in compiled.inspect_llvm().values():
        if " double " in code:
            compiled._cache.flush()  # Otherwise the next process would load the rejected code from the cache.
            raise TypeError(f"{compiled.__name__} computes with floats: wrap its constants in np.uint64")


def make_entry_decorator[Function: Callable[..., Any]](folder: Path) -> Callable[[Any], Callable[[Function], Function]]:
    """Return a decorator for entry points whose machine code is cached under `folder`."""

    def entry(signature: Any) -> Callable[[Function], Function]:
        """Compile an entry point for `signature` when its module is imported, or load it from the cache."""

        def compile_now(function: Function) -> Function:
            if not claim_entry_point(f"{function.__module__}.{function.__qualname__}"):
                return function  # This worker does not need the function, because compiled code never calls it.
            pipeline_options = (
                {"pipeline_class": LargeEntryCompiler if function.__name__ in _LARGE else EntryCompiler}
                if IS_SUPPORTED_NUMBA
                else {}
            )
            compiled_function = _compile(function, signature, folder, **pipeline_options, **_ENTRY_OPTIONS)
            if compiled_function.stats.cache_misses:
                _forbid_floats(compiled_function)
            return cast(Function, compiled_function)

        return compile_now

    return entry


def _compile[Function: Callable[..., Any]](function: Function, signature: Any, folder: Path, **options: Any) -> Any:
    """Compile a function, or load it from the cache."""
    folder /= f"kernel-{compute_code_digest(function, signature, sorted(options.items()), _COMPILER_DIGEST)}"
    saved_config = _CONFIG.CACHE_DIR, _CONFIG.CACHE_LOCATOR_CLASSES
    _CONFIG.CACHE_DIR, _CONFIG.CACHE_LOCATOR_CLASSES = str(folder), f"{__name__}.{PortableCacheLocator.__name__}"
    try:
        return numba.njit(signature, cache=True, **options)(function)
    except OSError:  # The cache folder is not writable.
        return numba.njit(signature, **options)(function)
    finally:
        _CONFIG.CACHE_DIR, _CONFIG.CACHE_LOCATOR_CLASSES = saved_config


entry: Final = make_entry_decorator(find_cache_root())


def cached_jit[Function: Callable[..., Any]](signature: Any, **options: Any) -> Callable[[Function], Function]:
    """Return a decorator that compiles a function outside the kernel at import time, or loads it from the cache."""

    def compile_now(function: Function) -> Function:
        return cast(Function, _compile(function, signature, find_cache_root(), no_cfunc_wrapper=True, **options))

    return compile_now


def helper[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark a kernel function that only compiled code calls. It is inlined into each entry point that uses it."""
    return _make_helper(function, forceinline=True)


def outlined[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark a kernel helper on a rare path. It is not forced inline, so that the hot loop stays small."""
    # Without the explicit False, a function inherits `forceinline` from the helper that happens to call it first.
    return _make_helper(function, forceinline=False)


def _make_helper[Function: Callable[..., Any]](function: Function, forceinline: bool) -> Function:
    options = {**_HELPER_OPTIONS, "nopython": True, "forceinline": forceinline}
    if IS_SUPPORTED_NUMBA:
        return cast(Function, _HelperDispatcher(function, targetoptions=options, pipeline_class=HelperCompiler))
    return cast(Function, numba.jit(**options)(function))
