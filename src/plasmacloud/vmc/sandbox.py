"""A launcher that gives up privileges and then executes a program, which keeps the launcher's PID and descriptors.

`sandbox_command` builds its command line. It is a program of its own because none of this is safe between fork and exec
in a process with threads. It runs as a script without site packages and imports little, so that it starts quickly.

Three mechanisms are applied, each as far as the machine allows:

- The process changes to an unprivileged user and loses all capabilities. This needs root.
- Landlock (Linux 5.13, landlock(7)) limits it to the listed files and directories.
- With ``offline``, a seccomp filter denies sockets, and the changes to file metadata that Landlock does not cover.
"""

import _socket
import ctypes
import errno
import fcntl
import os
import stat
import struct
import sys

SYSTEM_FILES = (
    *("/usr", "/lib", "/lib64", "/bin", "/nix/store", "/etc/ld.so.cache", "/etc/localtime", "/etc/alternatives"),
    *("/etc/gnutls", "/etc/crypto-policies", "/proc/self", "/proc/cpuinfo", "/proc/meminfo", "/proc/sys", "/sys"),
    *("/dev/urandom", "/dev/random", "/dev/zero"),
)
"""What every program may read. None of it is secret."""

_PR_SET_PDEATHSIG, _PR_GET_PDEATHSIG, _PR_SET_KEEPCAPS, _PR_SET_SECCOMP = 1, 2, 8, 22
_PR_SET_NO_NEW_PRIVS, _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE = 38, 47, 2
_CAP_DAC_OVERRIDE, _CAPABILITY_VERSION_3 = 1, 0x20080522

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR, _REMOVE_FILE = 1, 1 << 1, 1 << 2, 1 << 3, 1 << 5
_REMOVE_DIR, _MAKE_DIR, _MAKE_REG, _MAKE_SOCK, _TRUNCATE = 1 << 4, 1 << 7, 1 << 8, 1 << 9, 1 << 14
_FILE_RIGHTS = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE
_READ = _EXECUTE | _READ_FILE | _READ_DIR
_WRITE = _READ_FILE | _WRITE_FILE | _TRUNCATE | _REMOVE_FILE | _MAKE_REG | _MAKE_SOCK
_SCOPE_SOCKETS_AND_SIGNALS = 3

_SOCKET_X86_64, _CONNECT_X86_64 = 41, 42
_DENIED_X86_64 = (
    *(101, 310, 311, 425),  # ptrace, process_vm_readv, process_vm_writev, io_uring_setup
    *(90, 268, 452, 92, 94, 260, 76),  # the chmod and chown calls that take a path, and truncate
    *(188, 189, 197, 198, 463, 466),  # setxattr and removexattr with a path
    *(165, 272, 308, 321, 248, 250),  # mount, unshare, setns, bpf, add_key, keyctl
)
_RLIMIT_MEMLOCK = 8
_SO_ATTACH_FILTER, _SO_LOCK_FILTER = 26, 44
_TUNSETIFF, _IFF_TAP_NO_PI, _IFF_VNET_HDR, _IFF_MULTI_QUEUE = 0x400454CA, 0x1002, 0x4000, 0x100

_libc = ctypes.CDLL(None, use_errno=True)


def sandbox_command(
    argv: "list[str] | tuple[str, ...]",
    *,
    read: "tuple[str, ...]" = (),
    write: "tuple[str, ...]" = (),
    user: "tuple[int, ...]" = (),
    owner_access: bool = False,
    offline: bool = False,
    taps: "tuple[tuple[int, str, bool], ...]" = (),
    vhosts: "tuple[int, ...]" = (),
    pairs: "tuple[tuple[int, bytes], ...]" = (),
    memory_files: "tuple[tuple[int, str], ...]" = (),
    locked_bytes: int = 0,
) -> list[str]:
    """Return a command line that runs ``argv`` confined.

    ``read`` and ``write`` list files and directories; those that do not exist are ignored. A writable directory cannot
    be listed and cannot get symbolic links. ``user`` is a user ID followed by group IDs. With ``owner_access``, the new
    user can open the listed files although they are private to root. Each of ``taps`` is a descriptor number, the name
    of the TAP interface to open under it, and whether frames have a virtio header. An interface that is listed several
    times has that many queues. ``vhosts`` are descriptor numbers for vhost-net. Each of ``pairs`` is a descriptor
    number and a filter; the ends of `open_filtered_pair` get that number and the next. Each of ``memory_files`` is
    the descriptor number and name of an empty file in memory. ``locked_bytes`` is how much memory it may lock.
    """
    options = [f"read={path}" for path in read] + [f"write={path}" for path in write]
    options += [f"tap={number}:{int(header)}:{name}" for number, name, header in taps]
    options += [f"memory-file={number}:{name}" for number, name in memory_files]
    options += [f"locked={locked_bytes}"] if locked_bytes else []
    options += [f"vhost={number}" for number in vhosts]
    options += [f"pair={number}:{program.hex()}" for number, program in pairs]
    options += [f"user={':'.join(map(str, user))}"] if user else []
    options += ["owner-access="] * owner_access + ["offline="] * offline
    return [sys.executable, "-I", "-S", __file__, *options, "--", *argv]


def confine_self(*, read: "list[str]", write: "list[str]", scratch: str, user: "list[int]") -> None:
    """Confine this process, which must have one thread, and its future children. Raises `OSError`.

    This suits a library that starts programs and talks to them. It is offline apart from Unix sockets, and may do
    anything in the directory ``scratch``. If it stays root, it may also create sockets below /tmp, as libguestfs does.
    """
    more = [(scratch, _READ_DIR | _WRITE | _MAKE_DIR | _REMOVE_DIR)]
    more += [("/tmp", _MAKE_DIR | _MAKE_SOCK)] if not user and os.geteuid() == 0 else []
    _restrict(_ruleset([*SYSTEM_FILES, *read], ["/dev/null", *write], more), user, [])
    _go_offline(unix_sockets=True)


def landlock_version() -> int:
    """Return the version of the kernel's Landlock interface, or 0 if it is missing or disabled."""
    return max(0, _syscall(_CREATE_RULESET, None, 0, 1))


def can_become(number: int) -> bool:
    """Return whether this process can change to this user and group ID. A container may not have the ID."""
    if os.geteuid() != 0:
        return False
    for name in ("uid_map", "gid_map"):
        with open(f"/proc/self/{name}") as file:
            ranges = [tuple(map(int, line.split())) for line in file]
        if not any(first <= number < first + count for first, _, count in ranges):
            return False
    with open("/proc/self/status") as file:
        effective = next(int(line.split()[1], 16) for line in file if line.startswith("CapEff:"))
    needed = 0b11101011  # CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER, CAP_KILL, CAP_SETGID and CAP_SETUID
    return effective & needed == needed


def open_tap(name: str, *, vnet_header: bool, multiqueue: bool = False) -> int:
    """Open a TAP interface in the way that QEMU would. Raises `OSError`."""
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
    try:
        flags = _IFF_TAP_NO_PI | (_IFF_VNET_HDR if vnet_header else 0) | (_IFF_MULTI_QUEUE if multiqueue else 0)
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
    except OSError as error:
        os.close(tap)
        raise OSError(error.errno, error.strerror, name) from None
    return tap


def open_vhost() -> int:
    """Open an instance of vhost-net, which serves one queue. Raises `OSError`."""
    return os.open("/dev/vhost-net", os.O_RDWR | os.O_CLOEXEC)


def open_filtered_pair(program: bytes) -> "tuple[_socket.socket, _socket.socket]":
    """Return connected datagram sockets. The second receives only what a BPF program passes. Raises `OSError`."""
    first, second = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    code = ctypes.create_string_buffer(program)
    second.setsockopt(
        _socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program) // 8, ctypes.addressof(code))
    )
    second.setsockopt(_socket.SOL_SOCKET, _SO_LOCK_FILTER, 1)
    return first, second


def _words(arguments: "tuple[object, ...]") -> list[object]:
    return [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]


def _syscall(*arguments: object) -> int:
    return int(_libc.syscall(*_words(arguments)))


def _checked(result: int, what: str) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), what)
    return result


def _prctl(*arguments: object) -> None:
    _checked(_libc.prctl(*_words((*arguments, 0, 0, 0, 0)[:5])), f"prctl {arguments[0]}")


def _ruleset(read: list[str], write: list[str], more: list[tuple[str, int]]) -> int:
    """Return a Landlock ruleset that allows only these paths, or -1 if the kernel has no Landlock."""
    version = landlock_version()
    if not version:
        return -1
    handled = (1 << {1: 13, 2: 14}.get(version, 15)) - 1
    attributes = struct.pack("QQQ", handled, 0, _SCOPE_SOCKETS_AND_SIGNALS if version >= 6 else 0)
    ruleset = _checked(_syscall(_CREATE_RULESET, attributes, len(attributes), 0), "Landlock")
    for paths, rights in ((read, _READ), (write, _WRITE), *(([path], rights) for path, rights in more)):
        for path in paths:
            try:
                file = os.open(path, os.O_PATH | os.O_CLOEXEC)
            except (FileNotFoundError, NotADirectoryError, PermissionError):
                continue
            allowed = rights & handled & (-1 if stat.S_ISDIR(os.fstat(file).st_mode) else _FILE_RIGHTS)
            _checked(_syscall(_ADD_RULE, ruleset, 1, struct.pack("=Qi", allowed, file), 0), path)
            os.close(file)
    return ruleset


def _set_capabilities(mask: int) -> None:
    header = ctypes.create_string_buffer(struct.pack("Ii", _CAPABILITY_VERSION_3, 0))
    _checked(_libc.capset(header, struct.pack("6I", mask, mask, mask, 0, 0, 0)), "capset")


def _become(user: list[int], private_files: list[str]) -> None:
    """Change the user, and drop all capabilities except what is needed to open ``private_files``."""
    kept = 1 << _CAP_DAC_OVERRIDE if private_files else 0
    if user:
        _prctl(_PR_SET_KEEPCAPS, 1)
        os.setgroups(user[1:])
        os.setresgid(user[1], user[1], user[1])
        os.setresuid(user[0], user[0], 0)
        _set_capabilities(kept)
        # A file server such as NFS ignores the capability. Only root can open root's files there.
        usable = all(os.access(path, os.R_OK, effective_ids=True) for path in private_files)
        os.setresuid(*[user[0] if usable else 0] * 3)
    elif os.geteuid() != 0:
        kept = 0
    _set_capabilities(kept)
    if kept:
        _prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, _CAP_DAC_OVERRIDE)


def _restrict(ruleset: int, user: list[int], private_files: list[str]) -> None:
    """Change the user and enforce a ruleset. A process that was to die with its parent still does."""
    parent, death_signal = os.getppid(), ctypes.c_int()
    _prctl(_PR_GET_PDEATHSIG, ctypes.byref(death_signal))
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    _become(user, private_files)
    if death_signal.value:  # The kernel clears it when the user changes.
        _prctl(_PR_SET_PDEATHSIG, death_signal.value)
        if os.getppid() != parent:
            sys.exit(1)
    if ruleset >= 0:
        _checked(_syscall(_RESTRICT_SELF, ruleset, 0), "Landlock")


def _go_offline(*, unix_sockets: bool = False) -> None:
    """Install the seccomp filter. Calls through other system call tables than that of x86-64 are all denied."""
    if os.uname().machine != "x86_64":
        return
    load, equal, at_least, answer = 0x20, 0x15, 0x35, 0x06
    denied = _DENIED_X86_64 if unix_sockets else (_SOCKET_X86_64, _CONNECT_X86_64, *_DENIED_X86_64)
    by_family = [(equal, 0, 2, _SOCKET_X86_64), (load, 0, 0, 16), (equal, 0, 1, _socket.AF_UNIX)] * unix_sockets
    count = len(denied) + len(by_family)
    program = [(load, 0, 0, 4), (equal, 0, count + 3, 0xC000003E), (load, 0, 0, 0), (at_least, count + 1, 0, 1 << 30)]
    program += [(equal, count - index, 0, number) for index, number in enumerate(denied)] + by_family
    program += [(answer, 0, 0, 0x7FFF0000), (answer, 0, 0, 0x50000 | errno.EPERM)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    _prctl(_PR_SET_SECCOMP, 2, struct.pack("HP", len(program), ctypes.addressof(code)))


def _launch(options: list[str], argv: list[str]) -> None:
    def values(name: str) -> list[str]:
        return [option.partition("=")[2] for option in options if option.startswith(f"{name}=")]

    taps = [tap.split(":", 2) for tap in values("tap")]
    names = [name for _, _, name in taps]
    for number, header, name in taps:
        os.dup2(open_tap(name, vnet_header=header == "1", multiqueue=names.count(name) > 1), int(number))
    for number in values("vhost"):
        os.dup2(open_vhost(), int(number))
    for memory_file in values("memory-file"):
        number, name = memory_file.split(":")
        os.dup2(os.memfd_create(name), int(number))
    for pair in values("pair"):
        number, program = pair.split(":")
        for offset, end in enumerate(open_filtered_pair(bytes.fromhex(program))):
            os.dup2(end.fileno(), int(number) + offset)
            end.close()
    for limit in values("locked"):
        _checked(_libc.setrlimit(_RLIMIT_MEMLOCK, struct.pack("QQ", int(limit), int(limit))), "RLIMIT_MEMLOCK")
    read, write = values("read"), values("write")
    ruleset = _ruleset([*SYSTEM_FILES, argv[0], *read], ["/dev/null", *write], [])
    private_files = [path for path in (*read, *write) if os.access(path, os.F_OK)] if values("owner-access") else []
    _restrict(ruleset, [int(number) for user in values("user") for number in user.split(":")], private_files)
    if values("offline"):
        _go_offline()
    os.umask(0o077)
    os.execvp(argv[0], argv)


if __name__ == "__main__":
    _end = sys.argv.index("--")
    try:
        _launch(sys.argv[1:_end], sys.argv[_end + 1 :])
    except OSError as _error:
        sys.exit(f"cannot start {sys.argv[_end + 1]} in its sandbox: {_error}")
