"""A VM's cloud-init data: the files of the NoCloud data source.

The files are kept in the store, so any host can provide them to the guest. `VmSpec` holds only their digest, because
every host reads the spec, while only the host that starts the VM needs the files.

https://cloudinit.readthedocs.io/en/latest/reference/datasources/nocloud.html
"""

import base64
import binascii
import contextlib
import hashlib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.text_file import FileTooLarge, decode_text, read_text_file
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.model.guest_login import check_password_hash, check_user
from plasmacloud.vmc.model.records import SEEDS, CloudInit, VmSpec

if TYPE_CHECKING:
    from plasmacloud.client import Client

MAX_BYTES: Final = 64 << 10
"""The size limit for all of a VM's files together."""
_KEY: Final = re.compile(r"((?:ssh|ecdsa|sk)-[\w@.-]+) +([A-Za-z0-9+/=]+)( .*)?")
_FILES: Final = {"user-data": "user_data", "meta-data": "meta_data", "network-config": "network_config"}
_BYTE_ORDER_MARK: Final = "\ufeff"
_NOT_YAML_TEXT: Final = re.compile(r"[0-9].*|true|false|yes|no|on|off|null")
"""The VM names that YAML may read as a number, a date, a Boolean or null."""


def digest(seed: CloudInit) -> str:
    """Return a short hash of the files."""
    return hashlib.sha256(msgspec.json.encode(seed)).hexdigest()[:16]


def without_secrets(seed: CloudInit) -> CloudInit:
    """Return only the user's name and public keys. Any of the files may hold passwords, private keys or tokens."""
    return CloudInit(user_data="", ssh_keys=seed.ssh_keys, user=seed.user)


def has_other_files(seed: CloudInit, before: CloudInit) -> bool:
    """Return whether the files differ, apart from line endings and byte-order marks."""

    def plain(each: CloudInit) -> list[str]:
        return [decode_text(getattr(each, field).encode()) for field in _FILES.values()]

    return plain(seed) != plain(before)


def check_size(seed: CloudInit) -> CloudInit:
    """Return ``seed``, or raise `ConfigError` if it exceeds `MAX_BYTES` or has an invalid key, user or hash."""
    size = sum(
        len(text.encode()) for text in (seed.user_data, seed.meta_data, seed.network_config, *(seed.ssh_keys or ()))
    )
    if size > MAX_BYTES:
        raise _too_large("the total of its files")
    for key in seed.ssh_keys or ():
        _check_key(key)
    check_user(seed.user or "")
    check_password_hash(seed.password_hash or "")
    if seed.ssh_keys and (seed.meta_data.lstrip().startswith("{") or re.search("(?m)^public-keys", seed.meta_data)):
        raise ConfigError("SSH keys cannot be added to this meta-data", hint="list them under public-keys there")
    return seed


def read_ssh_keys(sources: Iterable[str], directory: Path = Path()) -> tuple[str, ...]:
    """Return public keys. Each source is a key, or a file of keys below ``directory``. Raises `ConfigError`."""
    keys: list[str] = []
    for source in sources:
        is_key = _KEY.fullmatch(source.strip()) or source.startswith("-----")
        text = source if is_key else read_text_file(directory / Path(source).expanduser(), "the SSH key")
        found = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")]
        if not found:
            raise ConfigError(f"{source} contains no SSH key")
        keys += map(_check_key, found)
    return tuple(dict.fromkeys(keys))


def _check_key(line: str) -> str:
    """Return a line of ``authorized_keys``. The error never quotes it, because it may be a secret."""
    if "PRIVATE KEY" in line or line.startswith("PuTTY-User-Key"):
        raise ConfigError("the SSH key is a private key", hint="use the public key, whose file name ends in .pub")
    found = _KEY.fullmatch(line)
    with contextlib.suppress(binascii.Error):
        if found and base64.b64decode(found[2], validate=True)[4:].startswith(found[1].encode()):
            return line
    raise ConfigError(
        "the SSH key is not a public key in OpenSSH's format", hint="it looks like: ssh-ed25519 AAAAC3..."
    )


class SshKey(msgspec.Struct, frozen=True):
    """A public key, as ``ssh-keygen -l`` describes it."""

    fingerprint: str
    type: str
    comment: str


def describe_key(line: str) -> SshKey:
    """Describe a line of ``authorized_keys``. Raises `ConfigError`."""
    kind, blob, *comment = _check_key(line).split(maxsplit=2)
    hashed = base64.b64encode(hashlib.sha256(base64.b64decode(blob)).digest()).decode()
    return SshKey(f"SHA256:{hashed.rstrip('=')}", kind, "".join(comment))


def with_ssh_keys(seed: CloudInit | None, keys: Iterable[str]) -> CloudInit:
    """Return the data with exactly these keys."""
    return msgspec.structs.replace(seed or CloudInit(user_data=""), ssh_keys=tuple(keys) or msgspec.UNSET)


def _too_large(what: object) -> ConfigError:
    hint = "have the guest download large content, for example with `#include` and a URL"
    return ConfigError(f"cloud-init data is limited to {MAX_BYTES >> 10} KiB, but {what} is larger", hint=hint)


def read_seed(path: Path) -> CloudInit:
    """Read a user-data file, or a directory of NoCloud files. Raises `ConfigError`."""
    if not path.is_dir():
        return check_size(CloudInit(user_data=_read(path)))
    there: dict[str, Any] = {field: _read(path / name) for name, field in _FILES.items() if (path / name).exists()}
    if "user_data" not in there:
        raise ConfigError(f"{path} has no user-data file", hint="only meta-data and network-config are optional")
    return check_size(CloudInit(**there))


def write_seed(directory: Path, seed: CloudInit) -> None:
    """Write the files for `read_seed` into a new directory that only its owner can read. Raises `ConfigError`."""
    with reported_as(ConfigError, f"cannot create {directory}", hint="choose another directory"):
        directory.mkdir(mode=0o700, parents=True)
        for name, field in _FILES.items():
            if (text := getattr(seed, field)) or field == "user_data":
                (directory / name).write_bytes(text.encode())


def _read(path: Path) -> str:
    try:
        return read_text_file(path, max_bytes=MAX_BYTES)
    except FileTooLarge:
        raise _too_large(path) from None


async def stored_seed(client: "Client", spec: VmSpec) -> CloudInit | None:
    """Read a VM's cloud-init data. Return None if it has none, or if the data does not match the spec's digest."""
    seed = decode_or_none((await client.get(SEEDS + spec.name)).first, CloudInit)
    return seed if seed is not None and digest(seed) == spec.cloud_init else None


def files_of(seed: CloudInit, name: str, instance_id: str) -> dict[str, bytes]:
    """Return the files for the guest. The default meta-data gives it its host name and a unique instance ID."""
    host_name = short_name(name)
    if _NOT_YAML_TEXT.fullmatch(host_name):
        host_name = f'"{host_name}"'
    meta_data = seed.meta_data or f"instance-id: {instance_id}\nlocal-hostname: {host_name}\n"
    if seed.ssh_keys:
        meta_data = f"{meta_data.rstrip()}\npublic-keys: {msgspec.json.encode(seed.ssh_keys).decode()}\n"
    # The mark would hide the header. It stays in the store, so that clients read back what they have sent.
    files = {"user-data": seed.user_data.removeprefix(_BYTE_ORDER_MARK).encode(), "meta-data": meta_data.encode()}
    return files | ({"network-config": seed.network_config.encode()} if seed.network_config else {})
