"""Runs a command on one of the `machines`. Usage: ``enter.py PID COMMAND [ARGUMENT …]``.

PID is the machine's first process. The command runs in the machine's PID and network namespaces. This process stays
outside as its proxy: it forwards signals and exits with the command's status, and killing it kills the command.
(nsenter and unshare do not do that.) SIGSTOP cannot be forwarded; use `Machines.freeze` instead.

With PID 0, the command becomes the first process of the PID namespace that was unshared for this process.

This file uses only the standard library, because it runs before every program.
"""

import ctypes
import os
import select
import signal
import sys

_NAMESPACES = (("user", 0x10000000), ("uts", 0x04000000), ("ipc", 0x08000000), ("net", 0x40000000))
_LAST_NAMESPACES = (("pid", 0x20000000), ("mnt", 0x00020000))
_PASSED_ON = {
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGCONT,
}
_PR_SET_PDEATHSIG = 1
_CANNOT_RUN = 127
_libc = ctypes.CDLL(None, use_errno=True)


def _join(pid: int) -> None:
    """Join all namespaces of a process. Only children of this process enter its PID namespace."""
    directory = os.getcwd()
    joined = []
    for name, kind in (*_NAMESPACES, *_LAST_NAMESPACES):  # open all of them before /proc changes
        path = f"/proc/{pid}/ns/{name}"
        if os.stat(path).st_ino != os.stat(f"/proc/self/ns/{name}").st_ino:
            joined.append((os.open(path, os.O_RDONLY | os.O_CLOEXEC), kind))
    for fd, kind in joined:
        if _libc.setns(fd, kind) != 0:
            raise OSError(ctypes.get_errno(), f"setns: {os.strerror(ctypes.get_errno())}")
        os.close(fd)
    os.chdir(directory)


def _become(argv: list[str], alive: int) -> None:
    """Execute the command in the child process. ``alive`` is a pipe that closes when the parent dies."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if select.select([alive], [], [], 0)[0]:
        os._exit(1)
    if not os.isatty(0):
        os.setsid()
    for signum in _PASSED_ON:
        signal.signal(signum, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    try:
        os.execvp(argv[0], argv)
    except OSError as error:
        print(f"cannot run {argv[0]}: {error.strerror}", file=sys.stderr, flush=True)
        os._exit(_CANNOT_RUN)


def _stand_for(child: int) -> None:
    """Forward signals until the child exits, then exit with the same status or signal."""
    for signum in _PASSED_ON:
        signal.signal(signum, lambda number, _frame: os.kill(child, number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)  # not reaped yet: a late signal still finds it
    for signum in _PASSED_ON:
        signal.signal(signum, lambda _number, _frame: None)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if status < 0:
        if -status not in (signal.SIGKILL, signal.SIGSTOP):
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    sys.exit(status)


if __name__ == "__main__":
    if sys.argv[1] != "0":
        _join(int(sys.argv[1]))
    signal.pthread_sigmask(signal.SIG_BLOCK, _PASSED_ON)
    alive, kept = os.pipe()
    started = os.fork()
    if started == 0:
        os.close(kept)
        _become(sys.argv[2:], alive)
    _stand_for(started)
