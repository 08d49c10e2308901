"""Puts the simulated system calls in the place of the real ones. Code outside the simulation still gets the latter."""

import asyncio
import builtins
import glob
import io
import os
import queue
import random
import selectors
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import BuiltinFunctionType, FunctionType
from typing import TYPE_CHECKING, Any

from greenlet import getcurrent

import plasmacloud
from plasmacloud.base.files import sparse_files
from plasmacloud.sim.kernel import event_loop, file_calls, sockets
from plasmacloud.sim.kernel.descriptors import FIRST_DESCRIPTOR
from plasmacloud.sim.kernel.drive import EPOCH_NS
from plasmacloud.sim.kernel.threads import (
    Lock,
    Queue,
    ReentrantLock,
    Thread,
    current_process,
    current_thread,
    is_simulated,
)
from plasmacloud.sim.runtime.clock import NS_PER_S

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.kernel import Kernel

_Function = Callable[..., Any]
_SOURCES = (f"{sys.prefix}/lib/python", str(Path(os.__file__).parent), str(Path(plasmacloud.__file__).parent))
"""Late imports and tracebacks read these real directories."""
_seed = random.Random.seed


def _either(real: _Function, simulated: _Function) -> _Function:
    def call(*arguments: Any, **options: Any) -> Any:
        return (simulated if type(getcurrent()) is Thread else real)(*arguments, **options)

    return call


def _either_file(real: _Function, simulated: _Function) -> _Function:
    def call(file: Any = ".", *arguments: Any, **options: Any) -> Any:
        if isinstance(file, int):
            is_ours = file >= FIRST_DESCRIPTOR
        else:
            is_ours = is_simulated() and not str(file).startswith(_SOURCES)
        return (simulated if is_ours else real)(file, *arguments, **options)

    return call


def _either_class(real: type, simulated: _Function) -> type:
    create = _either(real, simulated)
    return type(real.__name__, (real,), {"__new__": lambda _, *arguments, **options: create(*arguments, **options)})


def _either_clock(real: _Function) -> _Function:
    def now(*clock: int) -> Any:
        thread = getcurrent()
        return thread.process.machine.monotonic() if type(thread) is Thread else real(*clock)

    return now


def _time_ns() -> int:
    return EPOCH_NS + current_process().kernel.world.now_ns


def _urandom(count: int) -> bytes:
    return current_process().kernel.rng.randbytes(count)


def _start_thread(thread: threading.Thread) -> None:
    ended = threading.Event()
    vars(thread).update(join=ended.wait, is_alive=lambda: not ended.is_set())

    def run() -> None:
        try:
            thread.run()
        finally:
            ended.set()

    Thread(current_process(), run)


def _refuse(*arguments: object, **_options: object) -> None:
    raise NotImplementedError(f"a simulated process cannot start or signal a real one: {arguments[-1:]}")


_FUNCTIONS: dict[object, dict[str, _Function]] = {
    time: {
        "time": lambda: _time_ns() / NS_PER_S,
        "time_ns": _time_ns,
        "monotonic_ns": lambda: int(time.monotonic() * NS_PER_S),
        "sleep": lambda seconds: current_thread().block(seconds),
    },
    os: {
        "urandom": _urandom,
        "getpid": lambda: current_process().pid,
        **dict.fromkeys(("fork", "kill", "killpg", "posix_spawn", "pidfd_open", "execv", "execve", "_exit"), _refuse),
    },
    asyncio: {"run": event_loop.run},
    selectors: {"DefaultSelector": event_loop.Selector},
    subprocess.Popen: {"__init__": _refuse},
    sys: {"set_asyncgen_hooks": lambda *_hooks, **_named_hooks: None},  # The kernel has its own.
    random: {"_urandom": _urandom},
    random.Random: {"seed": lambda rng, seed=None: _seed(rng, _urandom(16) if seed is None else seed)},
    tempfile: {"gettempdir": lambda: "/tmp", "_get_candidate_names": lambda: iter(lambda: _urandom(4).hex(), "")},
    threading: {"Lock": Lock, "_allocate_lock": Lock, "RLock": ReentrantLock},
    threading.Thread: {"start": _start_thread},
    socket: {
        "socketpair": sockets.Socket.pair,
        "getaddrinfo": sockets.getaddrinfo,
        "gethostname": lambda: current_process().machine.name,
    },
    sparse_files._libc: {"fallocate": file_calls.punch_hole},
}
_CLOCKS = {time: ("monotonic", "perf_counter", "clock_gettime"), threading: ("_time",), queue: ("time",)}


def _substitute_default_clocks(kernel: "Kernel") -> None:
    """Reach the real clocks that the product's constructors have bound as default arguments at import."""

    def current(value: object) -> object:
        if isinstance(value, BuiltinFunctionType) and value.__self__ is time:
            return getattr(time, value.__name__)
        return value

    modules = [module for name, module in list(sys.modules.items()) if name.startswith("plasmacloud.")]
    for kind in {it for module in modules for it in vars(module).values() if isinstance(it, type)}:
        if isinstance(init := vars(kind).get("__init__"), FunctionType):
            positional, named = init.__defaults__ or (), init.__kwdefaults__ or {}
            if any(current(value) is not value for value in (*positional, *named.values())):
                kernel.patch(init, "__defaults__", tuple(map(current, positional)))
                kernel.patch(init, "__kwdefaults__", {name: current(value) for name, value in named.items()})


def install(kernel: "Kernel") -> None:
    """Substitute the operating system until the kernel's run ends."""
    streams: dict[object, dict[str, _Function]] = {it: {"open": file_calls.open_stream} for it in (io, builtins)}
    for table, either in ((_FUNCTIONS, _either), (file_calls.SUBSTITUTES | streams, _either_file)):
        for owner, functions in table.items():
            for name, simulated in functions.items():
                kernel.patch(owner, name, either(getattr(owner, name), simulated))
    for module, names in _CLOCKS.items():
        for name in names:
            kernel.patch(module, name, _either_clock(getattr(module, name)))
    kernel.patch(socket, "socket", _either_class(socket.socket, sockets.Socket))
    kernel.patch(queue, "SimpleQueue", _either_class(queue.SimpleQueue, Queue))
    _substitute_default_clocks(kernel)
    if sys.version_info[:2] == (3, 13):  # Its pathlib binds these functions at import.
        for name in ("scandir", "lstat"):
            kernel.patch(vars(glob)["_StringGlobber"], name, staticmethod(getattr(os, name)))
