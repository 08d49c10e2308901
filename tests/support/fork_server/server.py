"""The fork server's loop, and what a forked process does in place of ``exec``."""

import atexit
import contextlib
import fcntl
import os
import pickle
import resource
import runpy
import signal
import socket
import sys
import threading
import traceback

from plasmacloud.base import process
from support.fork_server import kernel, preload
from support.fork_server.client import ForkLauncher, is_forkable, parse_nsenter

_PARENTS = (
    " lab run ",
    " lab replay ",
    " host run ",
    " server ",
    " cluster init ",
    " cluster join ",
    " up ",
    ".machine ",
)
"""The commands that start many further processes. Each gets a fork server of its own, inside its namespaces."""
_execvp = os.execvp


def serve(link):
    """Fork for each request, until the requester closes the link."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    while True:
        message, descriptors, _, _ = socket.recv_fds(link, 1 << 18, 253)
        if not message:
            os._exit(0)
        preload.import_modules()
        if kernel.fork_sibling() == 0:
            link.close()
            _become(pickle.loads(message), *descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _become(request, *received):
    reply, *moved = (fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, max(request.descriptors) + 1) for fd in received)
    try:
        for descriptor in received:
            os.close(descriptor)
        for descriptor, number in zip(moved, request.descriptors, strict=True):
            os.dup2(descriptor, number)
            os.close(descriptor)
        _inherit(request)
    except OSError as error:
        os.write(reply, pickle.dumps((os.getpid(), error)))
        os._exit(255)
    os.write(reply, pickle.dumps((os.getpid(), None)))
    _execute(request.argv[0], request.argv)


def _inherit(request):
    os.chdir(request.cwd)
    os.umask(request.umask)
    os.nice(max(0, request.niceness - os.nice(0)))
    for kind, limits in request.limits.items():
        resource.setrlimit(kind, limits)
    for number in kernel.ignored_signals() ^ request.ignored_signals:
        signal.signal(number, signal.SIG_IGN if number in request.ignored_signals else signal.SIG_DFL)
    os.environ.clear()
    os.environ.update(request.env)
    kernel.set_command_line(request.argv)
    if request.new_session:
        os.setsid()
    if request.prepare is not None:
        request.prepare()


def _execute(program, argv):
    """Stand in for `os.execvp`, also when one of the sandbox's wrappers calls it."""
    if not is_forkable(argv := list(argv)):
        _execvp(program, argv)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            if not os.get_inheritable(descriptor):
                os.close(descriptor)
    kernel.set_command_line(argv)
    sys.orig_argv = argv
    status = 1
    try:
        try:
            _run(argv)
            status = 0
        except SystemExit as stop:
            if isinstance(stop.code, int | None):
                status = stop.code or 0
            else:
                print(stop.code, file=sys.stderr)
        except BaseException:  # noqa: BLE001 - The interpreter does the same at its top level.
            traceback.print_exc()
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stderr.flush()
        sys.stdout.flush()
    finally:
        os._exit(status)


def _run(argv):
    if entry := parse_nsenter(argv):
        for namespace in entry.namespaces:
            kernel.join_namespace(namespace)
        _execute(entry.command[0], entry.command)
    is_wrapper = argv[1] == "-I"
    os.execvp = _execute if is_wrapper else _execvp
    if not is_wrapper and any(words in " ".join([*argv, ""]) for words in _PARENTS):
        _start_own_server()
    preload.reset_process_state()
    if is_wrapper:
        sys.argv = argv[3:]
        runpy.run_path(argv[3], run_name="__main__")
        return
    sys.argv = argv[2:]
    sys.path.insert(0, os.getcwd())
    if not hasattr(sys.modules.get(argv[2]), "__path__"):
        sys.modules.pop(argv[2], None)
    runpy.run_module(argv[2], run_name="__main__", alter_sys=True)


def _start_own_server():
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        ours.close()
        null = os.open(os.devnull, os.O_RDWR)
        for number in range(3):  # The server must keep none of its parent's pipes and locks open.
            os.dup2(null, number)
        os.closerange(3, theirs.fileno())
        os.closerange(theirs.fileno() + 1, 1 << 20)
        kernel.set_command_line(["fork-server"])
        serve(theirs)
    theirs.close()
    process.use_launcher(ForkLauncher(ours))
