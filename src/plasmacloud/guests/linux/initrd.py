"""Assembles a guest's initrd from unpacked Debian packages."""

import lzma
import re
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests.linux.commands import LIBRARY_DIRECTORIES, PROGRAM_DIRECTORIES, run
from plasmacloud.guests.linux.recipes import Recipe

_LOADER: Final = "ld-linux-x86-64.so.2"


def make_initrd(recipe: Recipe, root: Path) -> bytes:
    """Return the guest's whole root file system. It is not compressed, because emulated decompression is slow."""
    busybox = find_file(root, PROGRAM_DIRECTORIES, "busybox")
    files = {"init": recipe.init.encode(), "bin/busybox": busybox.read_bytes()}
    required = load_order(root, recipe.modules)
    for index, (name, module) in enumerate((required | load_order(root, recipe.optional_modules)).items()):
        directory = "modules" if name in required else "optional-modules"
        files[f"{directory}/{index:02}-{name}.ko"] = module
    for name in (each.rpartition("/")[2] for each in recipe.programs):
        program = find_file(root, PROGRAM_DIRECTORIES, name)
        files[f"bin/{name}"] = program.read_bytes()
        files |= _libraries(root, program)
    applets = run([busybox, "--list"]).stdout.split()
    links = {f"bin/{applet}": "busybox" for applet in applets if f"bin/{applet}" not in files}
    return cpio_archive(files, links, directories=("dev", "proc"))


def find_file(root: Path, directories: Iterable[str], pattern: str) -> Path:
    """Return the first match in these directories of unpacked packages. Raises `ConfigError` if there is none."""
    for directory in directories:
        for path in sorted(root.glob(f"{directory}/{pattern}")):
            return path
    raise ConfigError(f"the downloaded packages do not contain {pattern}")


def load_order(root: Path, names: Iterable[str]) -> dict[str, bytes]:
    """Return the uncompressed kernel modules, each after those that it depends on. Built-in modules are left out."""
    index = find_file(root, ("usr/lib/modules/*", "lib/modules/*"), "modules.builtin")
    built_in = {_module_name(line) for line in index.read_text().split()}
    paths = {_module_name(path.name): path for path in index.parent.rglob("*.ko*")}
    ordered: dict[str, bytes] = {}

    def add(name: str) -> None:
        if name in ordered or name in built_in:
            return
        path = paths.get(name)
        if path is None or path.suffix not in (".ko", ".xz"):
            raise ConfigError(f"the kernel package has no usable module {name}")
        module = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
        depends = re.search(rb"\0depends=([^\0]+)", module)
        for dependency in depends[1].decode().split(",") if depends else ():
            add(_module_name(dependency))
        ordered[name] = module

    for name in names:
        add(name)
    return ordered


def _module_name(path: str) -> str:
    return PurePosixPath(path).name.partition(".")[0].replace("-", "_")


def _libraries(root: Path, program: Path) -> dict[str, bytes]:
    """Return the dynamic loader and the shared libraries of a program, by their paths in the guest."""
    loader = find_file(root, LIBRARY_DIRECTORIES, _LOADER)
    search_path = ":".join(str(root / directory) for directory in LIBRARY_DIRECTORIES)
    listing = run([loader, "--library-path", search_path, "--list", program]).stdout
    files = {f"lib64/{_LOADER}": loader.read_bytes()}
    for name in re.findall(r"^\s*(lib\S+) =>", listing, re.MULTILINE):
        files[f"lib/x86_64-linux-gnu/{name}"] = find_file(root, LIBRARY_DIRECTORIES, name).read_bytes()
    return files


def cpio_archive(files: Mapping[str, bytes], links: Mapping[str, str], directories: Iterable[str]) -> bytes:
    """Return an archive in the "newc" format that the kernel unpacks. All files are executable and belong to root."""
    parents = {str(parent) for name in (*files, *links) for parent in PurePosixPath(name).parents[:-1]}
    entries = [(name, stat.S_IFDIR | 0o755, b"") for name in sorted(parents.union(directories))]
    entries += [(name, stat.S_IFREG | 0o755, data) for name, data in files.items()]
    entries += [(name, stat.S_IFLNK | 0o777, target.encode()) for name, target in links.items()]
    archive = bytearray()
    for inode, (name, mode, data) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
        path = name.encode() + b"\0"
        header = (inode, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(path), 0)
        for part in (b"070701" + b"".join(b"%08X" % field for field in header) + path, data):
            archive += part
            archive += bytes(-len(archive) % 4)
    return bytes(archive)
