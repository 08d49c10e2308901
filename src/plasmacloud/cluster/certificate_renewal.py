"""Renews a machine's certificate, with its own copy of the CA key or through another machine.

The local clock only decides when to renew. A renewed certificate is valid whenever the old one was, so a wrong clock
cannot lock the machine out.
"""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster import records
from plasmacloud.cluster.supervisor.readiness import ask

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
    if (directory / "ca.key").exists() or not current.not_before <= now < current.not_after:
        _renew_locally(directory, current)
        return
    renewed = pki.install(directory, name, await _request_renewal(client, directory, name, current, now))
    log.info("certificate renewed", until=f"{renewed.not_after:%F}")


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
    """Raise `PlasmaError` if a certificate is worse than the current one, as one signed by release 0.3.0 can be."""
    if missing := sorted(set(current.hosts) - set(offered.hosts)):
        raise PlasmaError(f"the new certificate lacks {', '.join(missing)}; upgrade that machine")
    if not offered.not_before <= now < offered.not_after:
        raise PlasmaError("the new certificate is not valid now; check the clocks of both machines")
