"""How the kernel is compiled: one decorator for its entry points, one for the helpers inside them.

Numba's cache looks only at the file in which a function stands, so a change in a helper's file would leave stale
machine code behind. The cache folder is therefore named after a digest of every source that goes into the kernel. And
Numba makes code for one model of processor, in a folder named after that of the source: `engine.core.machine_code` says
why ours is for more of them, and can be moved.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import llvmlite.binding as llvm  # type: ignore[import-untyped]
import numba
from llvmlite import ir
from numba import types
from numba.core import cgutils, config
from numba.core.caching import UserProvidedCacheLocator
from numba.core.codegen import JITCodeLibrary
from numba.core.compiler import Compiler
from numba.core.typeconv.castgraph import Conversion
from numba.core.typing.templates import AttributeTemplate, infer_getattr
from numba.extending import NativeValue, lower_getattr_generic, models, register_model, unbox

from engine.core.machine_code import place, processor

# Numba optimises each helper by itself and makes machine code of it, though it is only ever a part of entry points.
#
# Here that is done once, for the whole of an entry point: half of the time to compile. It takes Numba's insides, so it
# is for the releases that are known to have them; others compile the same code as Numba does by itself.

KNOWN: Final = numba.__version__.startswith("0.68.")


class _NoEnvironment:
    """What code that is never called from Python needs of its generator."""

    def set_env(self, name: str, environment: Any) -> None:
        """Numba would set an address in machine code that does not exist."""


class _Part(JITCodeLibrary):
    """A helper's code, kept as it was written down."""

    codegen = _NoEnvironment()

    def _optimize_final_module(self) -> None:
        """Left to the entry point."""

    def _finalize_final_module(self) -> None:
        self._finalize_dynamic_globals()  # type: ignore[no-untyped-call]
        self._finalized = True

    def get_pointer_to_function(self, name: str) -> int:
        """Return what Numba takes for a function without code of its own."""
        return 0


class _Whole(JITCodeLibrary):
    """An entry point's code with that of its helpers, which nobody else can call: what is not used of them goes."""

    def _optimize_final_module(self) -> None:
        for function in self._final_module.functions:
            if not function.is_declaration and function.linkage == llvm.Linkage.linkonce_odr:
                function.linkage = llvm.Linkage.internal
        super()._optimize_final_module()  # type: ignore[no-untyped-call]


class _Lean(_Whole):
    """As `_Whole`, but LLVM decides what is worth to be inlined."""

    def _optimize_final_module(self) -> None:
        text = str(self._final_module).replace(" alwaysinline ", " inlinehint ")
        name, self._final_module = self._final_module.name, llvm.parse_assembly(text)
        self._final_module.name = name
        super()._optimize_final_module()


class _Linked(Compiler):
    library: type[JITCodeLibrary]

    def define_pipelines(self) -> Any:
        """Called by Numba."""
        state = self.state
        state.library = self.library(state.targetctx.codegen(), state.func_id.func_qualname)
        state.library.enable_object_caching()
        return super().define_pipelines()  # type: ignore[no-untyped-call]


class Part(_Linked):
    """Compiles helpers."""

    library = _Part


class Whole(_Linked):
    """Compiles entry points."""

    library = _Whole


class Lean(_Linked):
    """Compiles entry points that are large, and seldom what takes the time."""

    library = _Lean


# Numba hands a tuple of arrays to a helper field by field: 400 words for the book and a batch, at every call that is
# not inlined. Here such a tuple stays where its entry point put it, and helpers get its address.


class ByAddress(types.Type):
    """The type of a named tuple of arrays that compiled code only reads fields of, and never returns."""

    def __init__(self, fields: Sequence[types.Array], kind: type) -> None:
        """fields: in the order of the named tuple `kind`."""
        self.whole: Any = types.NamedTuple(fields, kind)  # type: ignore[no-untyped-call]
        super().__init__(f"&{self.whole}")

    def can_convert_from(self, context: Any, other: Any) -> Any:
        """Called by Numba, of what Python hands to an entry point."""
        return Conversion.safe if other == self.whole else None


@register_model(ByAddress)
class _Address(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: ByAddress) -> None:
        super().__init__(manager, kind, manager.lookup(kind.whole).get_value_type().as_pointer())  # type: ignore[no-untyped-call]


@unbox(ByAddress)  # type: ignore[no-untyped-call, untyped-decorator]
def _put_down(kind: ByAddress, given: Any, boxing: Any) -> Any:
    whole = boxing.unbox(kind.whole, given)
    address = cgutils.alloca_once_value(boxing.builder, whole.value)  # type: ignore[no-untyped-call]
    return NativeValue(address, whole.is_error, whole.cleanup)  # type: ignore[no-untyped-call]


@infer_getattr
class _Fields(AttributeTemplate):
    key = ByAddress

    def generic_resolve(self, kind: ByAddress, name: str) -> Any:  # type: ignore[override]
        """Called by Numba."""
        return dict(zip(kind.whole.fields, kind.whole, strict=True)).get(name)


@lower_getattr_generic(ByAddress)  # type: ignore[no-untyped-call, untyped-decorator]
def _field(context: Any, builder: Any, kind: ByAddress, address: Any, name: str) -> Any:
    return _constant_at(builder, address, kind.whole.fields.index(name))


def _constant_at(builder: Any, whole: Any, field: int) -> Any:
    """Load a field word by word, each known not to change during the call: else every store would fetch it anew."""
    address = cgutils.gep_inbounds(builder, whole, 0, field)  # type: ignore[no-untyped-call]
    kind = address.type.pointee
    if not isinstance(kind, ir.Aggregate):
        word = builder.load(address)
        word.set_metadata("invariant.load", builder.module.add_metadata([]))
        return word
    value = kind(ir.Undefined)
    for at in range(len(kind.elements)):
        value = builder.insert_value(value, _constant_at(builder, address, at), at)
    return value


Function = TypeVar("Function", bound=Callable[..., Any])

_HERE: Final = Path(__file__).parent
_CONFIG: Any = config  # its attributes are made when it is imported
_CONFIG.CPU_NAME, _CONFIG.CPU_FEATURES = processor(), _CONFIG.CPU_FEATURES or ""
# Nothing in the kernel makes an array, and the arrays belong to the caller for as long as the call lasts. So Numba's
# run-time is off: it would count references, which takes nine tenths of the time.
_ALL: Final[dict[str, Any]] = {"error_model": "numpy", "_nrt": False}
# Helpers are never called from Python: without wrappers for that they compile in a fraction of the time.
_INNER: Final[dict[str, Any]] = {**_ALL, "no_cpython_wrapper": True, "no_cfunc_wrapper": True}
_PART: Final[dict[str, Any]] = {**_INNER, "pipeline_class": Part} if KNOWN else _INNER
_LARGE: Final = ("apply_step_batch", "replay_step_rows")


def cache_folder(sources: Iterable[Path]) -> Path:
    """Return where machine code made of `sources`, and of the constants compiled into it, is kept."""
    digest = hashlib.sha256(b"\0".join(path.read_bytes() for path in [*sources, *CONSTANTS])).hexdigest()[:16]
    return place() / f"kernel-{digest}"


class InFolder(UserProvidedCacheLocator):
    """Numba's rule for the folder it is told, but for the path of the source in its name."""

    def __init__(self, function: Callable[..., Any], source: str) -> None:
        """Called by Numba."""
        super().__init__(function, source)  # type: ignore[no-untyped-call]
        self._cache_path = str(Path(_CONFIG.CACHE_DIR) / Path(source).parent.name)

    @classmethod
    def from_function(cls, function: Callable[..., Any], source: str) -> "InFolder":
        """Called by Numba. The folder may be read-only: then everything is there."""
        return cls(function, source)


def _forbid_floats(compiled: Any) -> None:
    """Look through freshly made code: where Numba made a float of mixed integers, money would become inexact."""
    for code in compiled.inspect_llvm().values():
        if " double " in code:
            compiled._cache.flush()  # or the next process would load what this one rejects
            raise TypeError(f"{compiled.__name__} computes with floats: wrap its constants in np.uint64")


def entries_kept_in(folder: Path) -> Callable[[Any], Callable[[Function], Function]]:
    """Return the decorator of entry points whose machine code is kept in `folder`."""

    def entry(signature: Any) -> Callable[[Function], Function]:
        """Compile an entry point for `signature` when its module is imported, or load it from the cache."""

        def compile_now(function: Function) -> Function:
            linked = {"pipeline_class": Lean if function.__name__ in _LARGE else Whole} if KNOWN else {}
            compiled = _compile(function, signature, folder, nogil=True, **linked, **_ALL)
            if compiled.stats.cache_misses:
                _forbid_floats(compiled)
            return cast(Function, compiled)

        return compile_now

    return entry


def _compile(function: Function, signature: Any, folder: Path, **options: Any) -> Any:
    before = _CONFIG.CACHE_DIR, _CONFIG.CACHE_LOCATOR_CLASSES
    _CONFIG.CACHE_DIR, _CONFIG.CACHE_LOCATOR_CLASSES = str(folder), f"{__name__}.{InFolder.__name__}"
    try:
        return numba.njit(signature, cache=True, **options)(function)
    except OSError:  # nowhere to keep it
        return numba.njit(signature, **options)(function)
    finally:
        _CONFIG.CACHE_DIR, _CONFIG.CACHE_LOCATOR_CLASSES = before


_CONSTANTS: Final = (
    "velocity_limits jit request_faults id_tables batch_io bounds outcomes placement records settings "
    "cross_group/digests cross_group/plan cross_group/step_responses cross_group/states limit_zones"
)
CONSTANTS: Final = [_HERE / f"{name}.py" for name in _CONSTANTS.split()]
KERNEL: Final = sorted((_HERE / "kernel").glob("*.py"))
_OUTSIDE: Final = cache_folder([])
entry: Final = entries_kept_in(cache_folder(KERNEL))


def kept(signature: Any, **options: Any) -> Callable[[Function], Function]:
    """Compile a function outside of the kernel, with Numba's options, when its module is imported, or load it."""

    def compile_now(function: Function) -> Function:
        return cast(Function, _compile(function, signature, _OUTSIDE, **options))

    return compile_now


def helper(function: Function) -> Function:
    """A function that only entry points call: compiled as part of them, inlined by LLVM, never loaded by itself."""
    return cast(Function, numba.njit(forceinline=True, **_PART)(function))


def outlined(function: Function) -> Function:
    """As `helper`, for the rare paths: kept out of line, so that the hot loop stays small."""
    return cast(Function, numba.njit(**_PART)(function))
