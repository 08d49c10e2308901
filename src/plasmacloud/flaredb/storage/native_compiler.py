"""The program that compiles all kernels with numba and writes their object files to standard output."""

import ctypes
import importlib
import sys
from typing import Any, Final

import msgspec
import numba
import numpy as np
from llvmlite import binding  # type: ignore[import-untyped]
from numba import types
from numba.extending import intrinsic, overload

from plasmacloud.flaredb.storage import native

_OPTIONS: Final[Any] = {"error_model": "numpy", "_nrt": False}
"""Kernels allocate nothing, so reference counting, which would dominate their cost, is disabled."""
_INLINED: Final[dict[str, Any]] = {
    **_OPTIONS,
    "forceinline": True,
    "no_cpython_wrapper": True,
    "no_cfunc_wrapper": True,
}


def _load_unaligned(_typing: Any, text: Any, at: Any) -> Any:
    def generate(context: Any, builder: Any, _signature: Any, given: Any) -> Any:
        first = builder.gep(context.make_array(text)(context, builder, given[0]).data, [given[1]])
        return builder.load(builder.bitcast(first, context.get_value_type(types.int64).as_pointer()), align=1)

    return types.int64(text, at), generate


def _as_array(_typing: Any, address: Any, length: Any, element: Any) -> Any:
    kind = types.Array(element.dtype, 1, "C")

    def generate(context: Any, builder: Any, _signature: Any, given: Any) -> Any:
        array, item = context.make_array(kind)(context, builder), context.get_data_type(kind.dtype)
        data, size = builder.inttoptr(given[0], item.as_pointer()), context.get_abi_sizeof(item)
        stride = context.get_constant(types.intp, size)
        context.populate_array(array, data=data, shape=[given[1]], strides=[stride], itemsize=size, meminfo=None)
        return array._getvalue()

    return kind(address, length, element), generate


def _compile(kernel: native.Kernel) -> tuple[str, bytes]:
    """Return the symbol and the object file of a C function that unpacks the kernel's arguments and calls it."""
    given, at = [], 0
    for text in kernel.arguments:
        if "[" in text:
            given.append(f"array(words[{at}], words[{at + 1}], np.{text.partition('[')[0]})")
        else:
            given.append(f"words[{at}]" + " != 0" * (text == "bool"))
        at += 1 + ("[" in text)
    call = f"function({', '.join(given)})"
    body = f"{call}; return 0" if kernel.py_func.__annotations__["return"] is None else f"return {call}"
    function = numba.njit(**_INLINED)(kernel.py_func)
    scope = {"function": function, "array": intrinsic(_as_array), "np": np}
    exec(f"def entry(words): {body}", scope)
    entry = numba.cfunc("int64(CPointer(int64))", **_OPTIONS)(scope["entry"])
    module = binding.parse_assembly(entry.inspect_llvm())
    for each in module.functions:
        if each.is_declaration and not each.name.startswith("llvm.") and not hasattr(ctypes.CDLL(None), each.name):
            raise TypeError(f"{kernel.name} needs {each.name} from numba's runtime; it must not allocate or raise")
    return entry.native_name, native.target_machine().emit_object(module)


def main() -> None:
    """Compile every kernel."""
    load: Any = intrinsic(_load_unaligned)
    overload(native.word_at, strict=False, jit_options=_OPTIONS)(lambda text, at: lambda text, at: load(text, at))
    for name in native.MODULES:
        importlib.import_module(f"plasmacloud.flaredb.{name}")
    for function, unordered in native.HELPERS:
        compiled = numba.njit(**_INLINED, fastmath={"reassoc"} if unordered else False)(function)
        setattr(sys.modules[function.__module__], function.__name__, compiled)
    sys.stdout.buffer.write(msgspec.msgpack.encode({kernel.name: _compile(kernel) for kernel in native.KERNELS}))


if __name__ == "__main__":
    main()
