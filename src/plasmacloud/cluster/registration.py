"""Background tasks that keep a machine in the cluster.

They publish the machine's status in the store, update the endpoints file and the roster that its roles follow, and
renew its certificate.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud import __version__
from plasmacloud.base import pki
from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.release_levels import LEVEL, PREVIOUS_LEVEL, encode_registration
from plasmacloud.base.tasks import run_all
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client, ClientError
from plasmacloud.client.leases import Lease
from plasmacloud.cluster import records
from plasmacloud.cluster.certificate_renewal import renew_if_due
from plasmacloud.cluster.closing import SIGN_IN_ROLES, follow_roster
from plasmacloud.cluster.links.service import LinkService
from plasmacloud.cluster.membership.assignments import adjust_members
from plasmacloud.cluster.membership.local_member import follow_assignment
from plasmacloud.cluster.own_address import record_move
from plasmacloud.cluster.records import MachineStatus
from plasmacloud.cluster.replica_hold import release_when_back
from plasmacloud.cluster.seen_level import record_level
from plasmacloud.cluster.store_discovery import StoreDiscovery
from plasmacloud.cluster.supervisor.machine_state import read_state
from plasmacloud.cluster.supervisor.releases import release_in_force
from plasmacloud.cluster.witness import CHECK_S, LeadershipReturn
from plasmacloud.control.cluster_level import keep_level
from plasmacloud.control.conditions import Condition

LEASE_S: Final = 10
_LOOK_S: Final = 2.0
_AGAIN_S: Final = 1.0
_RENEW_EVERY_S: Final = 60.0

log = get_logger("cluster")


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """The local machine. ``run_dir`` is the supervisor's directory, and ``pki`` is None in a cluster without TLS."""

    name: str
    url: str
    run_dir: Path
    pki: Path | None
    links: LinkService | None = None
    moves: dict[str, str] = {}
    """The new addresses of a cluster that has moved, by the old ones."""
    encrypted: dict[str, bool] = {}
    """`MachineChecks` keeps this up to date, because a failing drive must not delay the status."""
    drive_conditions: list[Condition] = []
    """`MachineChecks` keeps the full and slow drives here, for the machine's report on itself."""

    @property
    def tls(self) -> TlsFiles | None:
        """The machine's certificate files."""
        return None if self.pki is None else TlsFiles.of(self.pki, self.name)

    @property
    def admits(self) -> bool:
        """Whether the machine has the CA key and can admit others."""
        return self.pki is not None and (self.pki / "ca.key").exists()

    def accepted_level(self) -> int:
        """Return this release's level, unless the release is on trial or the machine is about to leave it."""
        release, state = release_in_force(self.run_dir), read_state(self.run_dir)
        if state is not None and state.release.environment != release.environment:
            return PREVIOUS_LEVEL  # A rollback may lead to the original installation, whose path is not recorded.
        is_in_force = Path(release.environment or sys.prefix).resolve() == Path(sys.prefix).resolve()
        return LEVEL if is_in_force and not release.on_trial else PREVIOUS_LEVEL

    def status(self) -> MachineStatus:
        state = read_state(self.run_dir)
        roles = () if state is None else state.roles
        until_ns, key = (0, "") if self.pki is None else _describe(self.pki / f"{self.name}.crt")
        return MachineStatus(
            name=self.name,
            program=__version__,
            url=self.url,
            admits=self.admits,
            certificate_until_ns=until_ns,
            roles=roles,
            key=key,
            encrypted=dict(self.encrypted),
            links=None if self.links is None else self.links.report(),
            authority_until_ns=0 if self.pki is None else _describe(self.pki / "ca.crt")[0],
            public_until_ns=0 if self.pki is None else _describe(self.pki / f"{self.name}.public.crt")[0],
            closed=self.tls is not None and self.tls.roster.closed,
            without_iam=tuple(role.name for role in roles if role.name in SIGN_IN_ROLES and _lacks_iam(role.pid)),
        )


def now() -> datetime:
    """Return the wall-clock time, against which certificates are checked."""
    return datetime.now(UTC)


def _describe(certificate: Path) -> tuple[int, str]:
    """Return a certificate's expiry time in nanoseconds, and its key."""
    try:
        return int(pki.read_certificate(certificate).not_after.timestamp()) * 10**9, pki.key_digest(certificate)
    except ConfigError:
        return 0, ""


def _lacks_iam(pid: int) -> bool:
    """Return whether a role is running without ``--iam``. The process counts, since the file may not be in force."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False
    return bool(words) and b"--iam" not in words.split(b"\0")


async def keep_registered(client: Client, machine: Machine) -> None:
    """Publish the machine's status under a lease until cancelled, which removes the status immediately."""

    async def once() -> None:
        async with client.lease(failure_timeout_s(LEASE_S)) as lease:
            await _tell(client, machine, lease)

    await _persist("cannot register this machine", once, _AGAIN_S)


async def _tell(client: Client, machine: Machine, lease: Lease) -> None:
    told = None
    while not lease.lost.is_set():
        status = encode_registration(machine.status(), machine.accepted_level())
        if status != told:
            await client.put(records.ALIVE + machine.name, status, lease=lease.id)
            told = status
        try:
            async with asyncio.timeout(until_tick_s(_LOOK_S)):
                await lease.lost.wait()
        except TimeoutError:
            pass


async def keep_endpoints(client: Client, machine: Machine) -> None:
    """Rewrite the endpoints file whenever the store's membership changes, until cancelled."""
    discovery = StoreDiscovery(machine.run_dir, machine.tls, machine.moves)
    await _persist("cannot list the members of the store", lambda: discovery.follow(client), _AGAIN_S)


async def keep_address(client: Client, machine: Machine) -> None:
    """Record the address of a machine that has moved, also after a restore of the store, until cancelled."""
    if (address := parse_address(machine.url).host) in machine.moves.values():
        await _persist(
            "cannot record this machine's new address",
            lambda: record_move(client, machine.name, address, machine.moves),
            _LOOK_S,
        )


async def keep_release_level(client: Client, machine: Machine) -> None:
    """Raise the cluster's release level when possible, and remember it on this machine, until cancelled."""

    async def remember(level: int) -> None:
        try:
            await asyncio.to_thread(record_level, machine.run_dir, level)
        except OSError as error:
            log.warning("cannot record the release level; retrying", problem=str(error))

    await _persist("this machine's release does not fit the cluster", lambda: keep_level(client, remember), _LOOK_S)


async def keep_link_peers(client: Client, machine: Machine) -> None:
    """Tell the link prober which machines the cluster has, and publish which links work, until cancelled."""
    if (links := machine.links) is not None and links.is_running:
        await run_all(
            _persist("cannot update the peers of the link probes", lambda: links.follow_machines(client), _LOOK_S),
            links.publish_working_links(client),
        )


async def keep_leader_off_witness(client: Client, machine: Machine) -> None:
    """Take the store's leadership whenever a witness has it needlessly, until cancelled."""
    await _persist(
        "cannot check whether a witness leads the store", LeadershipReturn(client, machine.name).check, CHECK_S
    )


async def keep_store_members(client: Client, machine: Machine) -> None:
    """Follow this machine's store assignment, and make the assignments while it leads the store, until cancelled."""

    async def adjust() -> None:
        if (state := read_state(machine.run_dir)) is not None and any(role.name == "store" for role in state.roles):
            await adjust_members(client, machine.name)

    await run_all(
        _persist("cannot adjust the store's membership", adjust, CHECK_S),
        _persist(
            "cannot change the store role", lambda: follow_assignment(client, machine.name, machine.run_dir), _LOOK_S
        ),
    )


async def keep_roster(client: Client, machine: Machine) -> None:
    """Copy the list of the cluster's machines for the local servers, until cancelled."""
    if (files := machine.tls) is not None:
        await _persist(
            "cannot update the machine roster",
            lambda: follow_roster(client, files, machine.name, machine.run_dir),
            _AGAIN_S,
        )


async def keep_releasing_replicas(client: Client, machine: Machine) -> None:
    """End the hold on replicas when the cluster is back from a shutdown, until cancelled."""
    await _persist(
        "cannot check the hold on replicas", lambda: release_when_back(client, machine.run_dir, machine.tls), _LOOK_S
    )


async def keep_certificate(client: Client, machine: Machine) -> None:
    """Renew the certificate after two thirds of its lifetime, until cancelled. Servers reload it automatically."""
    directory = machine.pki
    if directory is None:
        return

    await _persist(
        "cannot renew the certificate", lambda: renew_if_due(client, directory, machine.name, now()), _RENEW_EVERY_S
    )


async def _persist(trouble: str, once: Callable[[], Awaitable[None]], every_s: float) -> None:
    """Call ``once`` repeatedly, logging each new failure and each recovery once."""
    said = ""
    while True:
        try:
            await once()
            problem = ""
        except (ClientError, PlasmaError, OSError, msgspec.MsgspecError) as error:
            problem = str(error)
        if problem != said:
            if problem:
                log.warning(trouble, reason=problem)
            else:
                log.info("recovered from an earlier error", before=trouble)
            said = problem
        await asyncio.sleep(every_s if every_s > 60 and not problem else until_tick_s(min(every_s, 60.0)))
