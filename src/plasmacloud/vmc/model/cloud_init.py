"""A VM's cloud-init data: the files of the NoCloud data source.

The files are kept in the store, so any host can provide them to the guest. `VmSpec` holds only their digest, because
every host reads the spec, while only the host that starts the VM needs the files.

https://cloudinit.readthedocs.io/en/latest/reference/datasources/nocloud.html
"""

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.records import SEEDS, CloudInit, VmSpec, decode_record

if TYPE_CHECKING:
    from plasmacloud.client import Client

MAX_BYTES: Final = 64 << 10
"""The size limit for all of a VM's files together."""
_FILES: Final = {"user-data": "user_data", "meta-data": "meta_data", "network-config": "network_config"}


def digest(seed: CloudInit) -> str:
    """Return a short hash of the files."""
    return hashlib.sha256(msgspec.json.encode(seed)).hexdigest()[:16]


def check_size(seed: CloudInit) -> CloudInit:
    """Return ``seed``, or raise `ConfigError` if it exceeds `MAX_BYTES`."""
    size = sum(len(text.encode()) for text in (seed.user_data, seed.meta_data, seed.network_config))
    if size > MAX_BYTES:
        raise _too_large("the total of its files")
    return seed


def _too_large(what: object) -> ConfigError:
    hint = "have the guest download large content, for example with `#include` and a URL"
    return ConfigError(f"cloud-init data is limited to {MAX_BYTES >> 10} KiB, but {what} is larger", hint=hint)


def read_seed(path: Path) -> CloudInit:
    """Read a user-data file, or a directory of NoCloud files. Raises `ConfigError`."""
    if not path.is_dir():
        return check_size(CloudInit(user_data=_read(path)))
    there = {field: _read(path / name) for name, field in _FILES.items() if (path / name).exists()}
    if "user_data" not in there:
        raise ConfigError(f"{path} has no user-data file", hint="only meta-data and network-config are optional")
    return check_size(CloudInit(**there))


def _read(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) > MAX_BYTES:
            raise _too_large(path)
        return data.decode()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not valid UTF-8 text") from error


async def stored_seed(client: "Client", spec: VmSpec) -> CloudInit | None:
    """Read a VM's cloud-init data. Return None if it has none, or if the data does not match the spec's digest."""
    found = (await client.get(SEEDS + spec.name)).first
    try:
        seed = None if found is None else decode_record(found.value, CloudInit)
    except msgspec.MsgspecError:
        return None
    return seed if seed is not None and digest(seed) == spec.cloud_init else None


def files_of(seed: CloudInit, name: str, uuid: str) -> dict[str, bytes]:
    """Return the files for the guest. The default meta-data gives it its host name and a unique instance ID."""
    meta_data = seed.meta_data or f"instance-id: {uuid}\nlocal-hostname: {name}\n"
    files = {"user-data": seed.user_data.encode(), "meta-data": meta_data.encode()}
    return files | ({"network-config": seed.network_config.encode()} if seed.network_config else {})
