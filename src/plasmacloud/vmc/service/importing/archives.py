"""Recognises archives and configuration files, which would otherwise be taken for raw disks."""

import re
from typing import Final, NamedTuple

from plasmacloud.base.files.text_file import decode_text


class NonDisk(NamedTuple):
    """A kind of file that is not a disk image, and what to do with it."""

    name: str
    hint: str


_EXTRACT: Final = "extract it first"
_WHOLE_VM: Final = "import the whole VM with `plasma vm import`"
_VZDUMP: Final = NonDisk(
    "a Proxmox vzdump archive (VMA)",
    "decompress it, run `vma extract FILE.vma DIR` on a Proxmox host, and then `plasma vm import DIR`",
)
_BY_MAGIC: Final = {
    b"VMA\0": _VZDUMP,
    b"PK\x03\x04": NonDisk("packed with zip", "`unzip` it first"),
    b"\x1f\x8b\x08": NonDisk("packed with gzip", "`gunzip` it first"),
    b"\xfd7zXZ\0": NonDisk("packed with xz", "`unxz` it first"),
    b"(\xb5/\xfd": NonDisk("packed with zstd", "`unzstd` it first"),
    b"\x89LZO\0": NonDisk("packed with lzop", "run `lzop -d` on it first"),
    b'\x04"M\x18': NonDisk("packed with lz4", "`unlz4` it first"),
    **{b"BZh%d1AY&SY" % level: NonDisk("packed with bzip2", "`bunzip2` it first") for level in range(1, 10)},
    b"7z\xbc\xaf'\x1c": NonDisk("a 7-Zip archive", _EXTRACT),
    b"Rar!\x1a\x07": NonDisk("a RAR archive", _EXTRACT),
    b"MSWIM\0": NonDisk("a Windows imaging archive (WIM)", "install Windows from an ISO file instead"),
    b"QED\0": NonDisk("a QED image", "convert it with `qemu-img convert -O qcow2 OLD NEW`"),
}
_BY_TEXT: Final = {
    r"<(\w+:)?Envelope\b": NonDisk("an OVF descriptor", _WHOLE_VM),
    r"(?im)^\s*(config|virtualhw)\.version\s*=": NonDisk("a VMX file", _WHOLE_VM),
    r"(?m)^(memory|smbios1|scsihw|ostype): ": NonDisk("a Proxmox configuration", _WHOLE_VM),
    r"<VirtualBox\b": NonDisk("a VirtualBox configuration", "export the VM as an OVA"),
    r"<domain\s+type=": NonDisk("a libvirt domain", "import its disks with `plasma image import`"),
    r"(?i)\A\s*<(!doctype html|html)": NonDisk("a web page", "check the address, and download the file again"),
}


def identify_non_disk(head: bytes, file_name: str = "") -> NonDisk | None:
    """Return the kind of a file that begins with ``head``, or None if it may be a disk."""
    if re.search(r"\.vma\.(zst|gz|lzo)$", file_name):
        return _VZDUMP
    for magic, kind in _BY_MAGIC.items():
        if head.startswith(magic):
            return kind
    if head[257:262] == b"ustar":
        return NonDisk("a tar archive", _EXTRACT)
    text = decode_text(head)
    return (
        None if "\0" in text else next((kind for pattern, kind in _BY_TEXT.items() if re.search(pattern, text)), None)
    )
