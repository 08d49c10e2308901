"""The small read-only disk on which cloud-init finds what it is told: ISO 9660, labelled ``cidata``.

What users wrote is only ever the content of its files. The names of the files, and that of the image, are ours.
"""

import asyncio
import io
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from plasmacloud.client import Client
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.model.cloud_init import files_of, stored_seed
from plasmacloud.vmc.model.records import VmSpec

LABEL: Final = "cidata"


async def prepare_seed(client: Client, directory: Path, spec: VmSpec, generation: int) -> None:
    """Write it into the directory of the VMs' files, if this VM has one. Raises `UnusableSpecError`."""
    if not spec.cloud_init:
        return
    seed = await stored_seed(client, spec)
    if seed is None:
        raise UnusableSpecError(f"{spec.name}: its cloud-init is not in the store as it was written")
    image = await asyncio.to_thread(seed_image, files_of(seed, spec.name, spec.uuid))
    file = directory / f"{run_stem(spec.name, spec.uuid, generation)}.seed"
    try:
        file.touch(mode=0o600)
        file.write_bytes(image)
    except OSError as error:  # another host may have room
        raise UnusableSpecError(f"{spec.name}: cannot write its cloud-init: {error.strerror}") from error


def seed_image(files: Mapping[str, bytes]) -> bytes:
    """A file system with these files, under their names for Linux (Rock Ridge) and for Windows (Joliet)."""
    import pycdlib

    image, out = pycdlib.PyCdlib(), io.BytesIO()
    image.new(interchange_level=3, vol_ident=LABEL, joliet=3, rock_ridge="1.09")
    for number, (name, data) in enumerate(files.items()):
        image.add_fp(io.BytesIO(data), len(data), f"/F{number}.;1", rr_name=name, joliet_path=f"/{name}")
    image.write_fp(out)
    image.close()
    return out.getvalue()
