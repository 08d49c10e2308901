"""The launcher that asks the fork server for a process, and executes the program where a fork would differ."""

import inspect
import os
import pickle
import resource
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import NamedTuple

from support.fork_server.kernel import ignored_signals
from support.wait import DEADLINE_S

_WRAPPERS = ("/sandbox/network/enter.py", "/sandbox/disks/launch.py")
_READ_AT_START = ("PYTHON", "LD_", "MALLOC_", "COVERAGE_", "SSL_CERT_", "LC_", "LANG")
_OPTIONS = {"stdin", "stdout", "stderr", "env", "cwd", "pass_fds", "start_new_session", "preexec_fn", "text", "bufsize"}
_LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS, resource.RLIMIT_CORE)
_EXECUTE_CHILD = inspect.signature(subprocess.Popen._execute_child)


class Request(NamedTuple):
    """What the new process would have inherited. ``descriptors`` are the numbers for the attached descriptors."""

    argv: list
    env: dict
    cwd: str
    descriptors: list
    new_session: bool
    prepare: object
    umask: int
    niceness: int
    limits: dict
    ignored_signals: set


class NamespaceEntry(NamedTuple):
    namespaces: list
    command: list


def parse_nsenter(argv):
    """Return the namespace files and the command of an ``nsenter`` call as the sandbox makes it, or else None."""
    match argv:
        case ["nsenter", "--target", pid, "--net", "--", *command]:
            return NamespaceEntry([f"/proc/{pid}/ns/net"], command)
        case ["nsenter", "--target", pid, "--user", "--preserve-credentials", "--net", "--", *command]:
            return NamespaceEntry([f"/proc/{pid}/ns/user", f"/proc/{pid}/ns/net"], command)
    return None


def is_forkable(argv):
    """Return whether the command is one of our modules, possibly behind the sandbox's wrappers."""
    if entry := parse_nsenter(argv):
        return is_forkable(entry.command)
    if len(argv) < 3 or argv[0] != sys.executable:
        return False
    if argv[1:3] == ["-I", "-S"] and argv[3].endswith(_WRAPPERS) and sys.executable in argv[1:]:
        return is_forkable(argv[argv.index(sys.executable, 1) :])
    return argv[1] == "-m" and argv[2].partition(".")[0] == "plasmacloud"


class ForkLauncher:
    """A replacement for `subprocess.Popen`. The server at the other end of ``link`` is a child of this process."""

    def __init__(self, link):
        self._link = link
        self._context = _context(os.environ)

    def __call__(self, argv, **options):
        argv = list(map(os.fsdecode, argv))
        env = os.environ if options.get("env") is None else options["env"]
        if is_forkable(argv) and options.keys() <= _OPTIONS and _context(env) == self._context:
            return ForkedProcess(self._link, argv, **{**options, "env": dict(env)})
        return subprocess.Popen(argv, **options)


class ForkedProcess(subprocess.Popen):
    def __init__(self, link, argv, **options):
        self._link = link
        super().__init__(argv, **options)

    def _execute_child(self, *arguments):
        given = _EXECUTE_CHILD.bind(self, *arguments).arguments
        streams = (given["p2cread"], given["c2pwrite"], given["errwrite"])
        descriptors = {number: number if fd == -1 else fd for number, fd in enumerate(streams)}
        descriptors |= {fd: fd for fd in given["pass_fds"]}
        request = Request(
            argv=given["args"],
            env={name: os.fsdecode(value) for name, value in given["env"].items()},
            cwd=os.path.abspath(given["cwd"] or "."),
            descriptors=list(descriptors),
            new_session=given["start_new_session"],
            prepare=given["preexec_fn"],
            umask=int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8),
            niceness=os.nice(0),
            limits={kind: resource.getrlimit(kind) for kind in _LIMITS},
            ignored_signals=ignored_signals(),
        )
        reply = self._ask(request, descriptors.values())
        if reply is None:  # A fault that kills a whole process group also kills its fork server.
            super()._execute_child(*arguments)
            return
        self.pid, error = reply
        self._child_created = True
        self._close_pipe_fds(*(given[f"{pipe}{end}"] for pipe in ("p2c", "c2p", "err") for end in ("read", "write")))
        if error is not None:
            self.wait(DEADLINE_S)
            raise error

    def _ask(self, request, descriptors):
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours:
            try:
                with theirs:
                    socket.send_fds(self._link, [pickle.dumps(request)], [theirs.fileno(), *descriptors])
            except ConnectionError:
                return None
            ours.settimeout(DEADLINE_S)
            reply = ours.recv(1 << 16)
        return pickle.loads(reply) if reply else None


def _context(env):
    """Return what a request cannot change in a forked process."""
    variables = {name: value for name, value in env.items() if name.startswith(_READ_AT_START)}
    if variables.get("LC_ALL") == "C" and sys.getfilesystemencoding() == "utf-8":
        del variables["LC_ALL"]  # PostgreSQL's clients get this locale, in which Python uses UTF-8 too (PEP 540).
    namespaces = [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt", "user")]
    thread = threading.get_native_id()  # A child that dies with its parent really dies with the thread that started it.
    return thread, os.geteuid(), namespaces, variables, env.get("PLASMA_COMPILED") == "1"
