"""The process that runs libguestfs for one backup. It answers the requests of `protocol` on its standard streams.

It confines itself before it starts QEMU, so neither of them has a network, privileges or access to other files.
"""

import contextlib
import os
import resource
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.backup.files import protocol
from plasmacloud.backup.files.libguestfs import Guestfs
from plasmacloud.backup.files.protocol import Status, Volume
from plasmacloud.base.memory.oom_score import set_oom_score
from plasmacloud.vmc.sandbox import confine_self

_MEMORY_MIB: Final = 512
_MOST_OVERLAY_BYTES: Final = 8 << 30
"""A replay writes at most a journal, which has up to 2 GiB in XFS."""
_SECCOMP: Final = b"on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"
_KERNEL_ARGUMENTS: Final = (
    # These save time under emulation. The kernel has one user, so it has nothing to hide from its processes.
    b"mitigations=off nokaslr init_on_alloc=0 audit=0 cryptomgr.notests nowatchdog "
    b"initcall_blacklist=tracer_init_tracefs,trace_eval_init,slab_sysfs_init,ftrace_check_for_weak_functions"
)
_OPTIONS: Final = {"btrfs": b"ro,subvolid=5", "xfs": b"ro,nouuid", "vfat": b"ro,utf8"}
_EXTENDED_PARTITION_BYTES: Final = 1024


def _launch(guestfs: Guestfs, request: protocol.Launch) -> list[Volume]:
    resource.setrlimit(resource.RLIMIT_FSIZE, (_MOST_OVERLAY_BYTES, _MOST_OVERLAY_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    set_oom_score(os.getpid(), 1000)  # No host has reserved memory for this VM.
    os.chdir(request.scratch)
    os.umask(0o077)
    kvm = ["/dev/kvm"] if request.accelerator == "kvm" else []
    confine_self(read=[request.appliance], write=kvm, scratch=request.scratch, user=request.user)
    os.environ["XDG_RUNTIME_DIR"] = os.environ["TMPDIR"] = request.scratch
    guestfs.run("parse_environment")
    guestfs.run("set_path", os.fsencode(request.appliance))
    guestfs.run("set_backend", b"direct")
    guestfs.run("set_memsize", _MEMORY_MIB)
    guestfs.run("set_append", _KERNEL_ARGUMENTS)
    guestfs.run("config", b"-sandbox", _SECCOMP)
    if not kvm:
        guestfs.run("set_backend_setting", b"force_tcg", b"1")
        guestfs.run("config", b"-cpu", b"qemu64")
    for disk in request.disks:
        guestfs.add_drive(disk.encode(), b"unix:" + os.fsencode(request.socket), overlay=True)
    guestfs.run("launch")
    for each in Path(request.scratch).iterdir():  # They are open, and now vanish however the process ends.
        shutil.rmtree(each) if each.is_dir() else each.unlink()
    return [_probe(guestfs, name, device) for name, device in _devices(guestfs, request.disks)]


def _devices(guestfs: Guestfs, disks: list[str]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the name and the device of everything that may hold a file system."""
    partitions = guestfs.strings("list_partitions")
    names = [each.encode() for each in disks]
    # libguestfs names the disks in the order of their addition, but lists them in the kernel's order, which varies.
    whole = [*zip(names, sorted(guestfs.strings("list_devices"), key=lambda it: (len(it), it)), strict=True)]
    whole += [(b"raid." + os.path.basename(each), each) for each in guestfs.strings("list_md_devices")]
    for name, device in whole:
        numbers = {each: each.removeprefix(device).lstrip(b"p") for each in partitions if each.startswith(device)}
        own = [(name + b".part" + number, each) for each, number in numbers.items() if number.isdigit()]
        yield from own or [(name, device)]
    for device in guestfs.strings("lvs"):
        yield b"lvm" + device.removeprefix(b"/dev").replace(b"/", b"."), device


def _probe(guestfs: Guestfs, name: bytes, device: bytes) -> Volume:
    size_bytes, content = 0, b""
    with contextlib.suppress(OSError):
        size_bytes = guestfs.size(device)
        content = guestfs.string("vfs_type", device) if size_bytes != _EXTENDED_PARTITION_BYTES else b"extended"
    return Volume(name=name, device=device, size_bytes=size_bytes, content=content.decode(errors="replace"))


def _mount(guestfs: Guestfs, request: protocol.Mount) -> None:
    """The overlay is writable, so the kernel replays the journal even for a read-only mount, or else fails."""
    guestfs.run("mkmountpoint", request.directory)
    options = _OPTIONS.get(request.content, b"ro")
    guestfs.run("mount_vfs", options, request.content.encode(), request.device, request.directory)


def _list_names(guestfs: Guestfs, directory: bytes) -> bytes:
    with tempfile.NamedTemporaryFile(dir=".") as file:
        guestfs.run("ls0", directory, os.fsencode(file.name))
        if len(names := file.read(protocol.MOST_MESSAGE_BYTES // 2)) == protocol.MOST_MESSAGE_BYTES // 2:
            raise OSError(0, "the directory has too many entries")
    return b"\0".join(sorted(names.split(b"\0")))


def _describe(guestfs: Guestfs, request: protocol.Describe) -> list[Status | None]:
    stats = dict(zip(request.names, guestfs.stats(request.directory, request.names), strict=True))
    stats = {name: each for name, each in stats.items() if each[1] != -1}
    links = [name for name, each in stats.items() if stat.S_ISLNK(each[2])]
    targets = dict(zip(links, guestfs.strings("readlinklist", request.directory, links) if links else (), strict=True))
    return [
        Status(it[2], it[4], it[5], it[7], it[12], targets.get(name, b"")) if (it := stats.get(name)) else None
        for name in request.names
    ]


def _execute(guestfs: Guestfs, request: protocol.Request) -> object:
    match request:
        case protocol.Launch():
            return _launch(guestfs, request)
        case protocol.Mount():
            _mount(guestfs, request)
            return None
        case protocol.ListNames():
            return _list_names(guestfs, request.directory)
        case protocol.Describe():
            return _describe(guestfs, request)
        case protocol.Read():
            return guestfs.read(request.path, request.offset, request.length)


def main() -> None:
    guestfs, decoder = Guestfs(), msgspec.msgpack.Decoder(protocol.Request)
    while head := sys.stdin.buffer.read(4):
        request = decoder.decode(sys.stdin.buffer.read(int.from_bytes(head)))
        try:
            reply = protocol.Reply(msgspec.Raw(msgspec.msgpack.encode(_execute(guestfs, request))))
        except OSError as error:
            is_fatal = isinstance(request, protocol.Launch) or not guestfs.run("is_ready")
            reply = protocol.Reply(error=error.strerror or str(error), errno=error.errno or 0, is_fatal=is_fatal)
        sys.stdout.buffer.write(protocol.framed(reply))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
