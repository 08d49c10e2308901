"""Set-up of a cluster's first machine: CA, certificate and configuration. Every step is safe to repeat."""

import fcntl
import re
import socket
import struct
import time
from collections.abc import Sequence
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, delete, missing, put
from plasmacloud.cluster import records
from plasmacloud.cluster.closing import save_roster, with_sign_in
from plasmacloud.cluster.join.server import hosts_of
from plasmacloud.cluster.machine_config import MachineConfig, Roles
from plasmacloud.cluster.machine_file import render, write_machine
from plasmacloud.cluster.records import MachineRecord

_SIOCGIFADDR: Final = 0x8915
_IPV6_ADDRESSES: Final = Path("/proc/net/if_inet6")
_UNSTABLE: Final = 0x01 | 0x08 | 0x20  # IFA_F_TEMPORARY, IFA_F_DADFAILED and IFA_F_DEPRECATED
_NOT_FOR_MACHINES: Final = ("lo", "docker", "virbr", "br-", "veth", "podman", "cni", "flannel", "tap")
_RESTORED: Final = "restored"
_FOUNDS: Final = re.compile(r"^bootstrap = true$", re.MULTILINE)


def bootstrap_machine(machine: MachineConfig, roles: Sequence[str], file: Path, tables: Roles | None = None) -> None:
    """Write the CA, certificate and configuration that the first machine needs to start. Raises `ConfigError`."""
    directory = Path(machine.pki)
    if not (directory / "ca.crt").exists():
        pki.init_authority(directory)
    record = describe(machine, roles)
    pki.issue(directory, machine.name, hosts_of(record), days=pki.default_days(directory), replace=True)
    store = {"join": list(machine.endpoints)} if is_being_restored(machine) else {"bootstrap": True}
    flags = {role: {**(tables or {}).get(role, {}), **(store if role == "store" else {})} for role in roles}
    save_roster(TlsFiles.of(directory, machine.name), machine.name, {})
    write_machine(file, render(machine, with_sign_in(flags)))


def describe(machine: MachineConfig, roles: Sequence[str]) -> MachineRecord:
    """Build the machine's record for the store."""
    key = pki.read_request(pki.request_certificate(Path(machine.pki), machine.name)).key
    return MachineRecord(
        name=machine.name,
        address=machine.address,
        second_address=machine.second_address,
        storage_address=machine.storage_address,
        key=key,
        roles=tuple(roles),
        since_ns=time.time_ns(),
    )


async def choose_members_automatically(client: Client, machine: MachineConfig) -> None:
    """Let the cluster that this machine is founding choose its store's members. Call this before `register`.

    An operator turns that off by deleting the key, so this default has to be stored.
    """
    await client.txn(Txn().when(missing(records.MACHINES + machine.name)).then(put(records.AUTO_MEMBERS)))


async def register(client: Client, machine: MachineConfig, roles: Sequence[str]) -> None:
    """Register the first machine in the running store. The others are registered when they join."""
    record, key = describe(machine, roles), records.MACHINES + machine.name
    await client.txn(Txn().when(missing(key)).then(put(key, records.encode(record))))
    if machine.closed:
        await client.put(records.CLOSED, b"{}")


def mark_restored(machine: MachineConfig) -> None:
    """Mark this machine's store as restored from a backup. See `forget_other_machines`."""
    create_directory_durably(machine.directory)
    (machine.directory / _RESTORED).touch()
    sync_directory(machine.directory)


def is_being_restored(machine: MachineConfig) -> bool:
    """Return whether a restore of this machine's store has begun and has not finished."""
    return (machine.directory / _RESTORED).exists()


async def forget_other_machines(client: Client, machine: MachineConfig) -> None:
    """After a restore, delete the backed-up machine and token records, since machines rejoin with new keys."""
    if is_being_restored(machine):
        await client.txn(Txn().then(delete(records.MACHINES, prefix=True), delete(records.TOKENS, prefix=True)))


def finish_restore(machine: MachineConfig) -> None:
    """Remove the mark of `mark_restored`, if there is one."""
    (machine.directory / _RESTORED).unlink(missing_ok=True)


def disable_bootstrap(machine: MachineConfig, file: Path) -> None:
    """Replace ``bootstrap = true`` with ``join`` in the configuration file.

    Otherwise a machine that lost its disk would bootstrap a second, empty cluster.
    """
    text = file.read_text()
    if _FOUNDS.search(text):
        write_machine(file, _FOUNDS.sub(f"join = {msgspec.json.encode(machine.endpoints).decode()}", text))


def own_address(besides: Sequence[str] = ()) -> str:
    """Return this machine's only external address, preferring IPv4. Raises `ConfigError` if it has none or several."""
    found = [address for address in _ipv4_addresses() if address not in besides] or _ipv6_addresses()
    if len(found) == 1:
        return found[0]
    what = f"several addresses: {', '.join(found)}" if found else "no address that others could reach"
    raise ConfigError(f"this machine has {what}", hint="pass the address that other machines use as --address")


def _ipv4_addresses() -> list[str]:
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            if name.startswith(_NOT_FOR_MACHINES):
                continue
            try:
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
            except OSError:
                continue
            found.append(socket.inet_ntoa(answer[20:24]))
    return found


def _ipv6_addresses() -> list[str]:
    """Return the stable addresses of global scope, which includes unique local ones."""
    lines = _IPV6_ADDRESSES.read_text().splitlines() if _IPV6_ADDRESSES.exists() else []
    return [
        str(IPv6Address(int(address, 16)))
        for address, _, _, scope, flags, name in map(str.split, lines)
        if int(scope, 16) == 0 and not int(flags, 16) & _UNSTABLE and not name.startswith(_NOT_FOR_MACHINES)
    ]
