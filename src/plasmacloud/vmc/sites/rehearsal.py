"""Boots copies of standbys on isolated networks, while replication continues.

Unlike a clone, a copy keeps its MAC addresses, IP address and cloud-init ID, so the guests find each other as they
would after a promotion. Each network, bridge and user-mode NIC becomes a built-in network with a random name. Such a
network is only a set of switch ports, without a router or an uplink.
"""

import hashlib
import secrets
import time
from collections.abc import Collection
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, missing, mod_revision, put
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import qualify, short_name
from plasmacloud.vmc.model.cloud_init import digest, files_of, stored_seed
from plasmacloud.vmc.model.devices import Nic
from plasmacloud.vmc.model.hardware import FIRST_FOR_SERVERS
from plasmacloud.vmc.model.network_names import network_of, nics_of
from plasmacloud.vmc.model.records import OWNERS, SEEDS, VMS, VmSpec, encode_record
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.service.snapshots.copies import clone_template
from plasmacloud.vmc.service.snapshots.operations import no_progress, snapshot_or_now
from plasmacloud.vmc.sites.operations import read_view
from plasmacloud.vmc.sites.records import REHEARSAL, Replicated, SiteError, SiteSelection, linked_vms
from plasmacloud.vmc.sites.standbys import delete_copy

NETWORK_PREFIX: Final = "rehearsal-"


class RehearsalCopy(msgspec.Struct, frozen=True):
    """The VM ``name``, and the status of its ``standby`` when it was copied."""

    name: str
    standby: Replicated


async def begin(
    client: Client, tls: TlsFiles | None, selection: SiteSelection, keep_s: float, *, dry_run: bool
) -> list[RehearsalCopy]:
    """Create and start the copies. The coordinator deletes any that still exists after ``keep_s``."""
    view, token = await read_view(client), secrets.token_hex(8)
    if linked_vms(view.inventory, rehearsals=True):
        raise SiteError("the copies of another rehearsal exist", hint="run `plasma site rehearse --clean-up`")
    standbys = view.select(selection, Role.STANDBY)
    view = view.starting([spec for spec, _ in standbys])
    selected = [(spec, view.status(spec, link)) for spec, link in standbys]
    for spec, status in selected:
        if status.lag_s is None or status.cannot_run:
            raise SiteError(f"{spec.name} cannot be rehearsed: {status.cannot_run or status.problem}")
    if dry_run:
        return []
    taken, copies = {vm.spec.uuid[:8] for vm in view.inventory.vms.values() if vm.spec}, []
    revision = (await client.put(REHEARSAL)).header.revision
    for spec, status in selected:
        async with snapshot_or_now(client, spec, "", "for a rehearsal", tls, no_progress) as snapshot:
            expires_ns = time.time_ns() + int(keep_s * 1e9)
            link = SiteLink(role=Role.REHEARSAL, store_id=f"{view.store_id:x}", expires_ns=expires_ns)
            copy = replace(isolated(clone_template(spec, snapshot), token, taken), site=link)
            txn = Txn().when(missing(VMS + copy.name), missing(OWNERS + copy.name), mod_revision(REHEARSAL) == revision)
            if (seed := await stored_seed(client, spec)) is not None:
                seed = replace(
                    seed,
                    meta_data=files_of(replace(seed, ssh_keys=()), spec.name, copy.instance_id)["meta-data"].decode(),
                )
                copy, txn = (
                    replace(copy, cloud_init=digest(seed)),
                    txn.then(put(SEEDS + copy.name, encode_record(seed))),
                )
            if not (await client.txn(txn.then(put(VMS + copy.name, rewrite(None, copy))))).succeeded:
                raise SiteError("the rehearsal was cleaned up or replaced meanwhile")
            copies.append(RehearsalCopy(copy.name, status))
    return copies


async def end(client: Client) -> list[str]:
    """Delete all copies, and return their names."""
    await client.delete(REHEARSAL)
    copies = [spec for spec, _ in linked_vms((await read_view(client)).inventory, rehearsals=True)]
    for spec in copies:
        await delete_copy(client, spec)
    return [spec.name for spec in copies]


def isolated(spec: VmSpec, token: str, taken: Collection[str]) -> VmSpec:
    """Return the copy for the rehearsal ``token``. Its UUID begins with none of the eight digits ``taken``."""

    def unique(text: str) -> str:
        return hashlib.sha256(f"{token}/{text}".encode()).hexdigest()

    def network(nic: Nic) -> str:
        original = f"user/{spec.uuid}/{nic.slot}" if nic.network == "user" else f"{network_of(nic.network)}/{nic.vlan}"
        name, address = NETWORK_PREFIX + unique(original)[:20], parse_nic(nic.network)
        return str(address._replace(backend="socket", network=name)) if address else name

    def renamed(name: str) -> str:
        return qualify(f"{short_name(name)[:15]}-test-{unique(name)[:6]}", spec.project)

    # The first six digits of the UUID make the first MAC address, and the first eight name the disk.
    prefix = secrets.choice([it for number in range(256) if (it := f"{spec.uuid[:6]}{number:02x}") not in taken])
    nics = [replace(nic, network=network(nic), mac=nic.mac_address(spec.uuid), vlan=0) for nic in nics_of(spec)]
    devices = replace(spec.devices, vlan=0, nics=tuple(nic for nic in nics if nic.slot))
    if spec.hardware >= FIRST_FOR_SERVERS:
        devices = replace(devices, smbios_uuid=devices.smbios_uuid or spec.uuid)
    return replace(
        spec,
        name=renamed(spec.name),
        uuid=prefix + spec.uuid[8:],
        instance_id=spec.instance_id or spec.uuid,
        network="none",
        segment=next((nic.network for nic in nics if not nic.slot), ""),
        devices=devices,
        after=tuple(map(renamed, spec.after)),
        health_check="" if spec.health_check.count(":") > 1 else spec.health_check,  # That address is the real VM's.
        running=True,
        force=False,
        replicas=1,
        tags=(),
        original_name="",
        deletion_protection=False,
        created_ns=time.time_ns(),
    )
