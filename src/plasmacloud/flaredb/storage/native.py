"""Kernels: Python loops that run as machine code, release the GIL and do no bounds checking.

`native_compiler` compiles all kernels with numba in a separate process, once per release and CPU model. A store only
loads the cached machine code, because importing numba would take more memory than the rest of an idle store.
"""

import contextlib
import ctypes
import fcntl
import functools
import hashlib
import os
import struct
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import msgspec
import numpy as np
from numpy.typing import NDArray

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger

Array = NDArray[Any]
F = TypeVar("F", bound=Callable[..., Any])
MODULES: Final = (
    "storage.kernels",
    "storage.key_index",
    "storage.sample_codec",
    "formats.remote_write",
    "promql.windows",
)
"""The modules that define kernels."""
HELPERS: Final[list[tuple[Callable[..., Any], bool]]] = []
"""The functions that kernels may call, and whether their sums may be reordered."""
KERNELS: Final[list["Kernel"]] = []
COMPILING: Final = "compiling FlareDB's kernels; this is needed once per release and takes about 15 seconds"
_PACKAGE: Final = Path(__file__).parent.parent
_COMPILE_S: Final = 900
_ENTRY: Final = ctypes.CFUNCTYPE(ctypes.c_int64, ctypes.c_char_p)
_loading: Final = threading.Lock()
_addresses: Final[dict[str, int]] = {}
_engines: Final[list[object]] = []  # An engine owns the memory of its machine code.

log = get_logger("flaredb")


class Kernel:
    """A compiled function. Its machine code receives 64-bit words: one per scalar, and two per array."""

    def __init__(self, function: Callable[..., Any], arguments: tuple[str, ...]) -> None:
        self.py_func, self.arguments = function, arguments
        self.name = f"{function.__module__}.{function.__name__}"
        self._kinds = [(np.dtype(each.partition("[")[0]) if "[" in each else None, "!" in each) for each in arguments]
        self._pack = struct.Struct("".join("Qq" if "[" in each else "q" for each in arguments)).pack
        KERNELS.append(self)

    def __call__(self, *given: Any) -> int:
        words: list[int] = []
        for value, (kind, written) in zip(given, self._kinds, strict=True):
            if kind is None:
                words.append(int(value))
                continue
            flags = value.flags
            if value.dtype != kind or value.ndim != 1 or not flags.c_contiguous or (written and not flags.writeable):
                raise TypeError(f"{self.name} needs the arguments {self.arguments}")
            is_quick = flags.writeable and len(value)  # `ndarray.ctypes` takes four times as long.
            words += ctypes.addressof(ctypes.c_char.from_buffer(value)) if is_quick else value.ctypes.data, len(value)
        return self._entry(self._pack(*words))

    @functools.cached_property
    def _entry(self) -> Callable[[bytes], int]:
        return _ENTRY(load_kernels()[self.name])


def kernel(*arguments: str) -> Callable[[F], F]:
    """Return a decorator that declares a kernel, which may return an integer and must not allocate or raise.

    ``int64`` and ``boolean`` are scalars, ``int64[]`` is a read-only array and ``int64[]!`` a writable array.
    """

    def declare(function: F) -> F:
        return cast(F, Kernel(function, tuple(each.replace("boolean", "bool") for each in arguments)))

    return declare


def helper(function: F) -> F:
    """Declare a function that is inlined into the kernels of its own module."""
    HELPERS.append((function, False))
    return function


def unordered_helper(function: F) -> F:
    """Declare a helper whose sums may be reordered, which allows vectorization."""
    HELPERS.append((function, True))
    return function


def word_at(text: Array, at: int) -> Any:
    """Load eight bytes from a possibly unaligned offset. Kernels may call this."""
    return text[at : at + 8].view(np.int64)[0]


def load_kernels(fallback: Path | None = None) -> dict[str, int]:
    """Return the address of each kernel, compiling them first if necessary. Failures raise `ConfigError`.

    ``fallback`` is the cache directory to use if neither the package's nor the user's is writable.
    """
    with _loading:
        if not _addresses:
            _load([*_cache_folders(), *filter(None, [fallback])])
        return _addresses


def is_compiled() -> bool:
    """Return whether the kernels of this release are cached, so that a store will probably start without compiling."""
    with contextlib.suppress(OSError):
        return any(file.stat().st_size for each in _cache_folders() for file in each.glob(f"{_file_prefix()}*"))
    return False


def target_machine() -> Any:
    """Return LLVM's description of this machine's CPU."""
    from llvmlite import binding  # type: ignore[import-untyped]

    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    target = binding.Target.from_triple(binding.get_process_triple())
    return target.create_target_machine(*_cpu(), opt=3, codemodel="jitdefault", jit=True)


def _cpu() -> tuple[str, str]:
    from llvmlite import binding

    with contextlib.suppress(RuntimeError):
        return binding.get_host_cpu_name(), binding.get_host_cpu_features().flatten()
    return "", ""


def _cache_folders() -> list[Path]:
    home = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    return [_PACKAGE / "storage" / "__pycache__", *([home / "plasmacloud"] if home.is_absolute() else [])]


def _file_prefix() -> str:
    names = *MODULES, "storage.native", "storage.native_compiler"
    sources = b"".join((_PACKAGE / f"{name.replace('.', '/')}.py").read_bytes() for name in names)
    return f"kernels-{hashlib.sha256(sources).hexdigest()[:16]}-"


def _load(folders: list[Path]) -> None:
    from llvmlite import __version__, binding

    machine = target_machine()
    _engines.append(engine := binding.create_mcjit_compiler(binding.parse_assembly(""), machine))
    name = f"{_file_prefix()}{hashlib.sha256(repr((__version__, _cpu())).encode()).hexdigest()[:16]}.bin"
    objects = msgspec.msgpack.decode(_cached(name, folders))
    for _, code in objects.values():
        engine.add_object_file(binding.ObjectFileRef.from_data(code))
    engine.finalize_object()
    _addresses.update({name: engine.get_function_address(symbol) for name, (symbol, _) in objects.items()})


def _cached(name: str, folders: list[Path]) -> bytes:
    """Return the machine code from the cache. Of several processes that start together, only one compiles it."""
    for folder in folders:
        if code := _read(folder / name):
            return code
    for folder in folders:
        with contextlib.suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            with (folder / name).open("ab") as file:
                log.info(COMPILING)
                fcntl.flock(file, fcntl.LOCK_EX)  # The holder's compilation has a deadline.
                return _read(folder / name) or _compile(folder / name)
    log.warning("compiling FlareDB's kernels at every start, because no cache directory is writable")
    with tempfile.TemporaryDirectory() as scratch:
        return _compile(Path(scratch) / name)


def _read(path: Path) -> bytes:
    with contextlib.suppress(OSError):
        data = path.read_bytes()
        if crc32(data[4:]) == int.from_bytes(data[:4]):
            return data[4:]
    return b""


def _compile(path: Path) -> bytes:
    command = [sys.executable, "-P", "-m", "plasmacloud.flaredb.storage.native_compiler"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    try:
        done = subprocess.run(command, env=environment, capture_output=True, timeout=_COMPILE_S, check=False)
    except subprocess.TimeoutExpired:
        raise ConfigError(f"compiling FlareDB's kernels took more than {_COMPILE_S} seconds") from None
    if done.returncode:
        raise ConfigError(f"cannot compile FlareDB's kernels: {done.stderr.decode(errors='replace')[-3000:]}")
    with contextlib.suppress(OSError):  # The next start compiles again.
        path.write_bytes(crc32(done.stdout).to_bytes(4) + done.stdout)
    return done.stdout
