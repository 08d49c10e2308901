"""The Linux calls that make a forked process look as if its requester had executed it."""

import ctypes
import os
import signal
import struct
from pathlib import Path

_libc = ctypes.PyDLL(None, use_errno=True)  # The GIL must stay held across clone3.
_CLONE3 = 435
_ROBUST_LIST_CALLS = {"x86_64": (274, 273), "aarch64": (100, 99)}
_CLONE_PARENT, _CLONE_CHILD_CLEARTID, _CLONE_CHILD_SETTID = 0x8000, 0x200000, 0x1000000
_PR_SET_MM, _PR_SET_MM_MAP, _PR_GET_TID_ADDRESS = 35, 14, 40
_EINVAL = 22
_command_lines = []  # The kernel reads these buffers for as long as the process lives.


def is_supported():
    """Return whether this kernel has CONFIG_CHECKPOINT_RESTORE and allows clone3, which containers may refuse."""
    if os.uname().machine not in _ROBUST_LIST_CALLS or not _thread_id_address():
        return False
    return _call(_libc.syscall, _CLONE3, 0, 0) < 0 and ctypes.get_errno() == _EINVAL


def fork_sibling():
    """Fork a single-threaded process like `os.fork`, but make the new process a child of this one's parent.

    A double fork would need the parent to be a subreaper, which would also adopt unrelated orphans. This function
    repeats what glibc's fork does: it updates the cached thread ID and registers the list of robust mutexes.
    """
    get_robust_list, set_robust_list = _ROBUST_LIST_CALLS[os.uname().machine]
    head, size = ctypes.c_ulong(), ctypes.c_ulong()
    _check(_call(_libc.syscall, get_robust_list, 0, ctypes.addressof(head), ctypes.addressof(size)))
    flags = _CLONE_PARENT | _CLONE_CHILD_SETTID | _CLONE_CHILD_CLEARTID
    arguments = (ctypes.c_uint64 * 8)(flags, 0, _thread_id_address())
    ctypes.pythonapi.PyOS_BeforeFork()
    pid = _call(_libc.syscall, _CLONE3, ctypes.addressof(arguments), ctypes.sizeof(arguments))
    if pid == 0:
        _call(_libc.syscall, set_robust_list, head.value, size.value)
        ctypes.pythonapi.PyOS_AfterFork_Child()
    else:
        ctypes.pythonapi.PyOS_AfterFork_Parent()
    return _check(pid)


def set_command_line(argv):
    """Make ``/proc/self/cmdline`` show ``argv``, and ``/proc/self/environ`` the current environment."""
    words = b"".join(os.fsencode(word) + b"\0" for word in argv)
    variables = b"".join(b"%s=%s\0" % pair for pair in os.environb.items())
    _command_lines.append(ctypes.create_string_buffer(words + variables))
    start = ctypes.addressof(_command_lines[-1])
    middle, end = start + len(words), start + len(words) + len(variables)
    stat = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), 3))  # as in proc(5)
    code_data_and_heap = [int(stat[field]) for field in (26, 27, 45, 46, 47)]
    layout = ctypes.create_string_buffer(struct.calcsize("12QIi"))  # struct prctl_mm_map
    _libc.sbrk.restype = ctypes.c_ulong
    heap_end = _call(_libc.sbrk, 0)
    struct.pack_into(
        "12QIi", layout, 0, *code_data_and_heap, heap_end, int(stat[28]), start, middle, middle, end, 0, 0, -1
    )
    _check(_call(_libc.prctl, _PR_SET_MM, _PR_SET_MM_MAP, ctypes.addressof(layout), len(layout), 0))


def join_namespace(path):
    with open(path, "rb") as namespace:
        _check(_call(_libc.setns, namespace.fileno(), 0))


def ignored_signals():
    return {number for number in signal.valid_signals() if signal.getsignal(number) is signal.SIG_IGN}


def _thread_id_address():
    address = ctypes.c_ulong()
    _call(_libc.prctl, _PR_GET_TID_ADDRESS, ctypes.addressof(address), 0, 0, 0)
    return address.value


def _call(function, *arguments):
    return function(*map(ctypes.c_ulong, arguments))


def _check(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
