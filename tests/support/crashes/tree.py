"""Reads a real directory tree into the model, and writes the model's images back."""

import errno
import itertools
import os
import shutil

from support.crashes.model import ROOT, SECTOR, Content, Node

_ZEROS = bytes(16 << 10)


class Tree:
    """The tree below ``root``. Each file gets a hard link in ``vault``, so that it returns with its own inode."""

    def __init__(self, root, vault):
        self._root, self._vault = str(root), str(vault)
        self._serials = itertools.count(1)
        self._directories = {root.stat().st_ino: ROOT}
        self._files = {}  # by node: what was last read, in raw form and as sectors

    def node_of(self, descriptor):
        inode = os.fstat(descriptor if isinstance(descriptor, int) else descriptor.fileno()).st_ino
        return self._directories.get(inode) or Node("file", inode)

    def entries(self):
        """Return the node of every entry."""
        entries, directories, pending = {}, {os.stat(self._root).st_ino: ROOT}, [(self._root, ROOT)]
        for path, directory in pending:
            for entry in sorted(os.scandir(path), key=lambda each: each.name):
                inode = entry.stat(follow_symlinks=False).st_ino
                if entry.is_symlink():
                    node = Node("link", os.readlink(entry))
                elif entry.is_dir():
                    node = directories[inode] = self._directories.get(inode) or Node("directory", next(self._serials))
                    pending.append((entry.path, node))
                elif (node := Node("file", inode)) not in self._files:
                    os.link(entry, self._path(node))
                    self._files[node] = [], frozenset()
                entries[directory, entry.name] = node
        self._directories = directories
        return entries

    def content(self, file):
        descriptor = os.open(self._path(file), os.O_RDONLY)
        try:
            blocks, status = list(_blocks(descriptor)), os.fstat(descriptor)
        finally:
            os.close(descriptor)
        if blocks != self._files[file][0]:
            sectors = ((at + i, data[i : i + SECTOR]) for at, data in blocks for i in range(0, len(data), SECTOR))
            self._files[file] = blocks, frozenset(each for each in sectors if not _ZEROS.startswith(each[1]))
        return Content(status.st_size, self._files[file][1], status.st_mtime_ns)

    def restore(self, image):
        """Make the tree equal to an image, and leave alone what already is."""
        present = set(self._prune(self._root, "", image))
        self._directories = {os.stat(self._root).st_ino: ROOT}
        for name, (node, content) in image.items():
            path = f"{self._root}/{name}"
            if node.kind == "link":
                os.symlink(node.identity, path)
            elif node.kind == "directory":
                if name not in present:
                    os.mkdir(path, 0o700)
                self._directories[os.stat(path).st_ino] = node
            else:
                if name not in present:
                    os.link(self._path(node), path)
                for attribute in (each for each in os.listxattr(path) if each.startswith("user.")):
                    os.removexattr(path, attribute)  # The model never makes them durable.
                if self.content(node) != content:
                    _write(path, content)

    def _prune(self, directory, prefix, image):
        """Delete all links and the entries that the image lacks, and yield the remaining names."""
        for entry in list(os.scandir(directory)):
            node, _ = image.get(name := prefix + entry.name, (None, None))
            if node == Node("file", entry.inode()):
                yield name
            elif not entry.is_dir(follow_symlinks=False):
                os.unlink(entry)
            elif node and node.kind == "directory":
                yield name
                yield from self._prune(entry.path, f"{name}/", image)
            else:
                shutil.rmtree(entry)

    def _path(self, file):
        return f"{self._vault}/{file.identity}"


def _blocks(descriptor):
    offset = 0
    while True:
        try:
            offset = os.lseek(descriptor, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        if not _ZEROS.startswith(data := os.read(descriptor, len(_ZEROS))):
            yield offset, data
        offset += len(_ZEROS)


def _write(path, content):
    os.chmod(path, 0o600)
    with open(path, "wb"):  # ext4 writes a truncated file out when it is closed, so it is still empty then.
        pass
    with open(path, "r+b") as file:
        position = 0
        for offset, data in sorted(content.sectors):
            if offset != position:
                file.seek(offset)
            position = offset + file.write(data)
        file.truncate(content.size)
    os.utime(path, ns=(content.modified_ns, content.modified_ns))
