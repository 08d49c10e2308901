"""The modules that the fork server imports, and the state of theirs that each process needs for itself."""

import contextlib
import functools
import gc
import importlib
import importlib.util
import io
import os
import pkgutil
import random
import signal
import sys
import tempfile
import time

import plasmacloud
from plasmacloud.base.boot_id import boot_id

_LIBRARIES = (
    "cedarpy",
    "litestar.plugins.attrs",
    "litestar.plugins.pydantic",
    "uvloop",
    "uvicorn.protocols.http.h11_impl",
    "uvicorn.lifespan.on",
    "yaml",
    "zxcvbn",
)
_LEFT_OUT = (
    "plasmacloud.sim",
    "plasmacloud.lab.examples",
    "plasmacloud.flaredb",  # Some of its modules import pyarrow, which starts a thread. See `import_modules`.
)
_generators = []


@functools.cache
def import_modules():
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    gc.disable()
    _import_package(plasmacloud)
    for name in _LIBRARIES:
        with contextlib.suppress(ImportError):  # Litestar's plugins are optional.
            importlib.import_module(name)
    if importlib.util.find_spec("numba"):
        importlib.import_module("plasmacloud.flaredb.server")
    assert len(os.listdir("/proc/self/task")) == 1, "a preloaded module has started a thread, so forking is unsafe"
    assert not boot_id.cache_info().currsize, "a module reads the boot ID at import, so it would miss simulated reboots"
    _generators.extend(each for each in gc.get_objects() if type(each) is random.Random)
    gc.freeze()
    gc.enable()


def _import_package(package):
    for entry in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        if entry.name not in _LEFT_OUT and not entry.name.endswith("__main__"):
            module = importlib.import_module(entry.name)
            if entry.ispkg:
                _import_package(module)


def reset_process_state():
    """Repeat what the interpreter and the preloaded modules do at their start."""
    from plasmacloud.cli.common.errors import use_color

    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_IGN)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        stream = _reopen(number, getattr(sys, name))
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    for generator in _generators:  # Otherwise, two servers would draw the same IDs.
        generator.seed()
    tempfile.tempdir = None
    time.tzset()
    use_color(not os.environ.get("NO_COLOR"))


def _reopen(number, previous):
    unbuffered = number > 0 and bool(os.environ.get("PYTHONUNBUFFERED"))
    file = os.fdopen(number, "wb" if number else "rb", 0 if unbuffered else -1, closefd=False)
    by_line = number == 2 or file.isatty()
    return io.TextIOWrapper(file, previous.encoding, previous.errors, "\n", by_line, unbuffered)
