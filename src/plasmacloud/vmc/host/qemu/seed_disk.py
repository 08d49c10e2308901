"""The read-only cloud-init seed disk: ISO 9660, labelled ``cidata``.

User input only ever becomes file content, never the name of a file or of the image.
"""

import asyncio
import io
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from plasmacloud.client import Client, RequestRefused, StatusCode
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.common.network_model.records import TOPOLOGY, TRIAL
from plasmacloud.common.network_model.state import read_state
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.model.cloud_init import files_of, stored_seed
from plasmacloud.vmc.model.guest_network import network_config
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.vendor_data import vendor_data_of

LABEL: Final = "cidata"


async def prepare_seed(client: Client, directory: Path, spec: VmSpec, generation: int) -> None:
    """Write the VM's seed disk into ``directory`` if it uses cloud-init. Raises `UnusableSpecError`."""
    if not spec.cloud_init:
        return
    seed = await stored_seed(client, spec)
    if seed is None:
        raise UnusableSpecError(f"{spec.name}: its cloud-init data in the store is missing or has changed")
    files = files_of(seed, spec.name, spec.instance_id or spec.uuid)
    network = network_config(spec, dual_stack=await _is_dual_stack(client, spec))
    generated = {"vendor-data": vendor_data_of(spec, seed), "network-config": network}
    files |= {name: data for name, data in generated.items() if data and name not in files}
    image = await asyncio.to_thread(seed_image, files)
    file = directory / f"{run_stem(spec.name, spec.uuid, generation)}.seed"
    try:
        file.touch(mode=0o600)
        file.write_bytes(image)
    except OSError as error:  # another host may have room
        raise UnusableSpecError(f"{spec.name}: cannot write its cloud-init disk: {error.strerror}") from error


async def _is_dual_stack(client: Client, spec: VmSpec) -> bool:
    """Return whether the VM's network has IPv6. A topology that this host cannot read must not prevent a start."""
    if (nic := parse_nic(spec.segment)) is None or nic.backend != "ovn":
        return False
    try:
        return nic.network in (await read_state(client, TOPOLOGY, TRIAL)).topology.subnets6
    except NetworkError:
        return False
    except RequestRefused as error:
        if error.code != StatusCode.PERMISSION_DENIED:
            raise
        return False


def seed_image(files: Mapping[str, bytes]) -> bytes:
    """Return an ISO image of the files, with Rock Ridge (Linux) and Joliet (Windows) names."""
    import pycdlib

    image, out = pycdlib.PyCdlib(), io.BytesIO()
    image.new(interchange_level=3, vol_ident=LABEL, joliet=3, rock_ridge="1.09")
    for number, (name, data) in enumerate(files.items()):
        image.add_fp(io.BytesIO(data), len(data), f"/F{number}.;1", rr_name=name, joliet_path=f"/{name}")
    image.write_fp(out)
    image.close()
    return out.getvalue()
