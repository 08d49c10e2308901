"""Builds the wheel: the pure-Python wheel that pip would build, plus the compiled modules and the lock file."""

import base64
import hashlib
import re
import sys
import sysconfig
import tempfile
import zipfile
from collections.abc import Mapping
from pathlib import Path

from tools.package.programs import run

from plasmacloud.base.compiled import IN_WHEEL, sources_digest
from plasmacloud.base.errors import PlasmaError
from plasmacloud.operations.maintenance.installation import LOCK_IN_WHEEL

_TIME = (2020, 2, 2, 0, 0, 0)
"""The time of every file, so that the same contents give the same wheel."""


def build_wheel(directory: Path, lock: str, compiled: Path | None) -> Path:
    """Write the wheel into ``directory``. ``compiled`` is the directory that `./dev compile` made, if any."""
    with tempfile.TemporaryDirectory() as scratch:
        run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", scratch)
        (pure,) = Path(scratch).glob("*.whl")
        with zipfile.ZipFile(pure) as archive:
            files = {name: archive.read(name) for name in archive.namelist()}
            archive.extractall(scratch)
        if compiled is not None and not compiled.name.endswith(sources_digest(Path(scratch, "plasmacloud"))):
            raise PlasmaError("the wheel's sources differ from those that were compiled", hint="run the command again")
    release = pure.name.removesuffix("-py3-none-any.whl")
    files[LOCK_IN_WHEEL] = lock.encode()
    tag = "py3-none-any"
    if compiled is not None:
        python = f"cp{sys.version_info.major}{sys.version_info.minor}"
        tag = f"{python}-{python}-{sysconfig.get_platform().replace('-', '_')}"
        for file in compiled.rglob("*.so"):
            files[f"plasmacloud/{IN_WHEEL}/{file.relative_to(compiled.parent)}"] = file.read_bytes()
        description = f"{release}.dist-info/WHEEL"
        text = re.sub(r"(?m)^Tag: .*$", f"Tag: {tag}", files[description].decode())
        files[description] = text.replace("Root-Is-Purelib: true", "Root-Is-Purelib: false").encode()
    wheel = directory / f"{release}-{tag}.whl"
    _write(wheel, files, f"{release}.dist-info/RECORD")
    return wheel


def _write(wheel: Path, files: Mapping[str, bytes], record: str) -> None:
    """Write a wheel with a new ``RECORD``, and its metadata at the end as the format recommends."""
    names = sorted(files.keys() - {record}, key=lambda name: (".dist-info/" in name, name))
    lines = []
    for name in names:
        digest = base64.urlsafe_b64encode(hashlib.sha256(files[name]).digest()).rstrip(b"=").decode()
        lines.append(f"{name},sha256={digest},{len(files[name])}\n")
    contents = {name: files[name] for name in names} | {record: "".join([*lines, f"{record},,\n"]).encode()}
    unfinished = wheel.with_suffix(".unfinished")
    with zipfile.ZipFile(unfinished, "w") as archive:
        for name, content in contents.items():
            member = zipfile.ZipInfo(name, _TIME)
            member.external_attr = 0o100644 << 16
            archive.writestr(member, content, zipfile.ZIP_DEFLATED)
    unfinished.replace(wheel)
