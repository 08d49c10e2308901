"""Pack and unpack an archive: content.tar.xz is what a user had, and expected.json is what must be found in it."""

import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from user_machine import (
    Wrong,
)

DATA = Path(__file__).resolve().parent / "data"


def pack(folder, target, kind, expected):
    """The folder as content.tar.xz, with the zeros of log segments as holes, and what is in it as expected.json."""
    for file in [*folder.rglob("*")]:
        if file.is_file() and file.stat().st_size >= 1 << 20:
            subprocess.run(["fallocate", "--dig-holes", file], check=True)
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    names = sorted(file.name for file in folder.iterdir())
    tar = ["tar", "-C", folder, "--sparse", "--format=gnu", "--owner=0", "--group=0", "--numeric-owner", "--sort=name"]
    packed = subprocess.Popen([*tar, "-c", *names], stdout=subprocess.PIPE)
    with (target / "content.tar.xz").open("wb") as output:
        subprocess.run(
            ["xz", "-9e", "--lzma2=preset=9e,dict=64MiB", "-c"], stdin=packed.stdout, stdout=output, check=True
        )
    assert packed.wait() == 0
    sizes = {str(file.relative_to(folder)): file.stat().st_size for file in sorted(folder.rglob("*")) if file.is_file()}
    about = {"kind": kind, **expected, "files": sizes}
    text = json.dumps(about, ensure_ascii=False, indent=1)  # and short lists on one line
    text = re.sub(
        r"\[[^\[\]{}]*\]", lambda found: re.sub(r"\s*\n\s*", " ", found[0]).replace("[ ", "[").replace(" ]", "]"), text
    )
    assert json.loads(text) == about
    (target / "expected.json").write_text(text + "\n")
    print(f"{target.name}: {(target / 'content.tar.xz').stat().st_size} bytes", flush=True)


def unpack(archive, folder, sizes):
    """Log segments are mostly zeros, and packed as holes: each must come out at its full size."""
    with tarfile.open(archive / "content.tar.xz") as content:
        content.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    found = {str(path.relative_to(folder)): path.stat().st_size for path in folder.rglob("*") if path.is_file()}
    if found != sizes:
        wrong = sorted(name for name in found.keys() | sizes.keys() if found.get(name) != sizes.get(name))
        raise Wrong(f"not unpacked whole: {', '.join(wrong[:3])}")
