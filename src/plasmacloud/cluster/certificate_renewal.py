"""Renews a machine's certificate, with its own copy of the CA key or through another machine.

The local clock only decides when to renew. A renewed certificate is valid whenever the old one was, so a wrong clock
cannot lock the machine out.
"""

import contextlib
import itertools
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec

from plasmacloud.base import pki
from plasmacloud.base.address import is_loopback, parse_address
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster import records
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.supervisor.readiness import ask

_REQUEST_S = 30

log = get_logger("cluster")


def repair_at_startup(directory: Path, name: str) -> None:
    """Renew a certificate that is not valid now, because no role can become ready with it, or log how to do so."""
    try:
        current = pki.read_certificate(directory / f"{name}.crt")
        if not current.not_before <= datetime.now(UTC) < current.not_after:
            _renew_locally(directory, current)
    except ConfigError as error:
        log.error("the machine's certificate cannot be used", reason=str(error))


async def renew_if_due(client: Client, directory: Path, name: str, now: datetime) -> None:
    """Renew the certificate if it is not valid yet, or in the last third of its lifetime. Raises `PlasmaError`."""
    current = pki.read_certificate(directory / f"{name}.crt")
    lifetime = min(current.not_after - current.not_before, timedelta(days=pki.DEFAULT_DAYS))
    if current.not_before <= now < current.not_after - lifetime / 3:
        return
    is_valid = current.not_before <= now < current.not_after
    if is_valid and current.not_after >= pki.read_certificate(directory / "ca.crt").not_after:
        return  # No certificate outlives the CA. `plasma doctor` asks the operator to extend it.
    if (directory / "ca.key").exists() or not is_valid:
        _renew_locally(directory, current)
        return
    renewed = pki.install(directory, name, await _request_renewal(client, directory, name, current, now))
    log.info("certificate renewed", until=f"{renewed.not_after:%F}")


def check_addresses(machine: MachineConfig) -> None:
    """Raise `ConfigError` if the machine has a certificate that lacks its storage address."""
    file, address = Path(machine.pki, f"{machine.name}.crt"), machine.storage_address
    if machine.pki and address and file.exists() and address not in pki.read_certificate(file).hosts:
        raise ConfigError(
            f"{file} is not valid for {address}", hint=f"run: plasma cluster set-address --storage-address {address}"
        )


def address_warnings(machine: MachineConfig, commands: Iterable[Sequence[str]]) -> list[str]:
    """Return a warning for each address of the machine, or in its roles' command lines, that its certificate lacks.

    These are not errors, because clients may reach such an address by a name that the certificate has.
    """
    file = Path(machine.pki, f"{machine.name}.crt")
    if not machine.pki or not file.exists():
        return []
    hosts = {machine.address}
    for command in commands:
        flags = dict(itertools.pairwise(command))
        if Path(flags.get("--tls-cert", file)).absolute() == file.absolute():
            for flag in flags.keys() & {"--listen", "--listen-client", "--listen-peer"}:
                with contextlib.suppress(ConfigError):  # The role decides which other forms it accepts.
                    hosts.add(parse_address(flags[flag]).host)
    covered = {*pki.read_certificate(file).hosts, "0.0.0.0", "::"}
    return [
        f"{file} is not valid for {host}, so TLS clients will refuse that address"
        for host in sorted(hosts - covered)
        if not is_loopback(host) and f"*.{host.partition('.')[2]}" not in covered
    ]


async def add_hosts(client: Client, directory: Path, name: str, hosts: Sequence[str]) -> None:
    """Make the certificate valid for further addresses, and keep its key. Raises `PlasmaError`."""
    current = pki.read_certificate(directory / f"{name}.crt")
    if not (missing := [host for host in hosts if host not in current.hosts]):
        return
    if (directory / "ca.key").exists():
        pki.renew(directory, current.path, missing)
        return
    key = records.NEW_ADDRESSES + name
    async with client.lease(_REQUEST_S) as lease:
        await client.put(key, msgspec.json.encode(missing), lease=lease.id)
        wanted = current._replace(hosts=(*current.hosts, *missing))
        pki.install(directory, name, await _request_renewal(client, directory, name, wanted, datetime.now(UTC)))


def _renew_locally(directory: Path, current: pki.Certificate) -> None:
    """Renew without the store and the other machines, which refuse an invalid certificate. Raises `ConfigError`."""
    if not (directory / "ca.key").exists():
        raise ConfigError(
            f"{current.path} is only valid from {current.not_before:%F} to {current.not_after:%F}. If this machine's "
            "clock is right, copy the file to a store machine, run "
            f"`plasma pki renew {current.path.name} --dir {directory}` there, and copy it back"
        )
    log.info("certificate renewed", until=f"{pki.renew(directory, current.path).not_after:%F}")


async def _request_renewal(
    client: Client, directory: Path, name: str, current: pki.Certificate, now: datetime
) -> bytes:
    """Ask each machine with the CA key until one returns a usable certificate. Raises `PlasmaError`."""
    request = pki.request_certificate(directory, name)
    problems = []
    for kv in await client.get(records.ALIVE, prefix=True):
        signer = records.decode(kv.value, records.MachineStatus)
        if not signer.admits:
            continue
        try:
            answer = await ask("POST", f"{signer.url}/v1/certificate", TlsFiles.of(directory, name), request)
            if answer.status != 201:
                raise PlasmaError(answer.body.decode(errors="replace"))
            check_replacement(current, pki.parse_certificate(answer.body), now)
            return answer.body
        except PlasmaError as error:
            problems.append(f"{signer.name}: {error}")
    raise PlasmaError("; ".join(problems) or "no machine with the CA key is running")


def check_replacement(current: pki.Certificate, offered: pki.Certificate, now: datetime) -> None:
    """Raise `PlasmaError` if a certificate is worse than the current one."""
    if missing := sorted(set(current.hosts) - set(offered.hosts)):
        raise PlasmaError(f"the new certificate lacks {', '.join(missing)}")
    if not offered.not_before <= now < offered.not_after:
        raise PlasmaError("the new certificate is not valid now; check the clocks of both machines")
