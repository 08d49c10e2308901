"""Faults of a whole machine: its power, its clock and its certificate."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from plasmacloud.base import pki
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.process import ProcessError
from plasmacloud.base.process_info import none_runs, thread_states
from plasmacloud.base.process_tree import send
from plasmacloud.lab.targets.cluster.storm.faults.repetition import repeating
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm
from plasmacloud.sandbox.clocks import wall_clock
from plasmacloud.sandbox.clocks.vdso import patches

_FAR_AHEAD_S: Final = 300 * 86_400
_NEW_PROCESS_S: Final = 0.15
"""A new process gets the wrong clock after this time, in which it is still importing its modules."""


@asynccontextmanager
async def power_cut(storm: Storm, step: Step, machine: str, *, everywhere: bool = False) -> AsyncIterator[str]:
    others = [name for name in storm.deployment.names if everywhere and name != machine]
    yield await storm.deployment.power_off([machine, *others])
    for name in (machine, *others):
        await storm.deployment.power_on(name)
        await asyncio.sleep(step.pick(0, 4) if others else 0)


@asynccontextmanager
async def freeze_machine(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    try:
        frozen = await storm.deployment.machines.freeze(machine)
        yield f"{len(frozen.states)} processes are stopped"
    except ProcessError:
        raise NotApplicable("a process is blocked in the kernel and does not stop") from None
    finally:
        storm.deployment.machines.thaw(machine)


async def _patch_clocks(storm: Storm, machine: str, code: dict[int, bytes]) -> str:
    """Write code into the vDSO of each of a machine's processes that lacks it. Return a problem if one remains."""
    problem = ""
    for pid in storm.deployment.processes(machine, "-m plasmacloud"):
        try:
            image = wall_clock.library(pid).image
            if all(image.startswith(part, offset) for offset, part in code.items()):
                continue
            send(signal.SIGSTOP, [pid])
            try:
                for _ in range(200):
                    await asyncio.sleep(0.002)
                    if none_runs(thread_states(pid)):
                        break
                if not wall_clock.write(pid, code):
                    raise BlockingIOError("it is reading the clock")
            finally:
                send(signal.SIGCONT, [pid])
        except OSError as error:
            problem = f"cannot set the clock of the process {pid} on {machine}: {error}"
    return problem


@asynccontextmanager
async def _shifted_clock(storm: Storm, machine: str, seconds: int) -> AsyncIterator[None]:
    """Shift the clock of a machine's present and future processes."""
    if reason := wall_clock.clocks_problem():
        raise NotApplicable(reason)
    original = wall_clock.library(os.getpid()).image
    shifted = patches(original, seconds)

    async def shift() -> None:
        await _patch_clocks(storm, machine, shifted)

    async def insist(code: dict[int, bytes]) -> None:
        if problem := await storm.persisting(partial(_patch_clocks, storm, machine, code)):
            raise ProcessError(problem)

    await insist(shifted)
    async with repeating(shift, _NEW_PROCESS_S):
        yield
    await insist({offset: original[offset : offset + len(part)] for offset, part in shifted.items()})


@asynccontextmanager
async def wrong_clock(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    seconds = step.pick(90, -90, 3600, _FAR_AHEAD_S)
    async with _shifted_clock(storm, machine, seconds):
        yield f"the clock of its processes is shifted by {seconds:+d} s"


async def _supervisor_starts(storm: Storm, machine: str) -> None:
    server = storm.deployment.servers[machine]

    async def starting() -> str:
        return "the supervisor is starting" if server.process.running and not server.roles() else ""

    await storm.persisting(starting)


@asynccontextmanager
async def boot_with_wrong_clock(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    await storm.deployment.power_off([machine])
    await storm.deployment.power_on(machine)
    async with _shifted_clock(storm, machine, _FAR_AHEAD_S):
        await _supervisor_starts(storm, machine)
        yield f"it has booted with its clock shifted by {_FAR_AHEAD_S:+d} s"


def certificate_file(storm: Storm, machine: str) -> Path:
    return storm.deployment.servers[machine].plan.pki / f"{machine}.crt"


def has_valid_certificate(storm: Storm, machine: str) -> bool:
    certificate = pki.read_certificate(certificate_file(storm, machine))
    return certificate.not_before <= datetime.now(UTC) <= certificate.not_after


def expire_certificate(file: Path, authority: Path, remaining: timedelta = timedelta(days=-1)) -> None:
    """Replace a certificate with one that differs only in its dates. By default, it expired yesterday."""
    current = x509.load_pem_x509_certificate(file.read_bytes())
    key = serialization.load_pem_private_key((authority / "ca.key").read_bytes(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    expiry = datetime.now(UTC) + remaining
    builder = (
        x509.CertificateBuilder(current.issuer, current.subject, current.public_key(), current.serial_number)
        .not_valid_before(expiry - timedelta(days=pki.DEFAULT_DAYS))
        .not_valid_after(expiry)
    )
    for extension in current.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    write_durably(file, builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


@asynccontextmanager
async def boot_with_expired_certificate(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """A machine with the CA's key must renew its certificate itself. For any other, the operator does it at the end."""
    deployment, file = storm.deployment, certificate_file(storm, machine)
    authority = next(deployment.directory.glob("h?/etc/pki/ca.key")).parent
    await deployment.power_off([machine])
    expire_certificate(file, authority)
    await deployment.power_on(machine)
    await _supervisor_starts(storm, machine)
    yield "it has booted with a certificate that expired yesterday"
    if not file.with_name("ca.key").exists() and not has_valid_certificate(storm, machine):
        pki.renew(authority, file)
        deployment.restart_exited_supervisor(machine)
