"""What a guest is told at its first boot: the files of cloud-init's NoCloud source.

They lie in the store beside the VM, so that every host can give them to the guest; no host needs a copy. `VmSpec` has
only their digest: it is read by every host, and the files only by the one that starts the VM.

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
"""Of all files of a VM together."""
_FILES: Final = {"user-data": "user_data", "meta-data": "meta_data", "network-config": "network_config"}


def digest(seed: CloudInit) -> str:
    """Short, and another one for other files."""
    return hashlib.sha256(msgspec.json.encode(seed)).hexdigest()[:16]


def check_size(seed: CloudInit) -> CloudInit:
    """The same, if it may be stored. Raises `ConfigError`."""
    size = sum(len(text.encode()) for text in (seed.user_data, seed.meta_data, seed.network_config))
    if size > MAX_BYTES:
        raise _too_large("all of it together")
    return seed


def _too_large(what: object) -> ConfigError:
    hint = "have the guest fetch what is large, for example with `#include` and a URL"
    return ConfigError(f"cloud-init may have {MAX_BYTES >> 10} KiB, and {what} is larger", hint=hint)


def read_seed(path: Path) -> CloudInit:
    """From a file, the user-data; or from a directory with files of NoCloud's names. Raises `ConfigError`."""
    if not path.is_dir():
        return check_size(CloudInit(user_data=_read(path)))
    there = {field: _read(path / name) for name, field in _FILES.items() if (path / name).exists()}
    if "user_data" not in there:
        raise ConfigError(f"{path} has no file user-data", hint="meta-data and network-config may be there as well")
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
        raise ConfigError(f"{path} is not text in UTF-8") from error


async def stored_seed(client: "Client", spec: VmSpec) -> CloudInit | None:
    """That of a VM. None: it has none, or what is there is not what was written with the VM."""
    found = (await client.get(SEEDS + spec.name)).first
    try:
        seed = None if found is None else decode_record(found.value, CloudInit)
    except msgspec.MsgspecError:
        return None
    return seed if seed is not None and digest(seed) == spec.cloud_init else None


def files_of(seed: CloudInit, name: str, uuid: str) -> dict[str, bytes]:
    """As the guest finds them. Without meta-data, it learns its name, and that it is another machine than others."""
    meta_data = seed.meta_data or f"instance-id: {uuid}\nlocal-hostname: {name}\n"
    files = {"user-data": seed.user_data.encode(), "meta-data": meta_data.encode()}
    return files | ({"network-config": seed.network_config.encode()} if seed.network_config else {})
