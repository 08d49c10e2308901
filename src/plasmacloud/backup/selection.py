"""Chooses what a backup includes besides the store: everything that has not opted out, or only what is named."""

import fnmatch
from collections.abc import Iterable
from pathlib import Path

import msgspec

from plasmacloud.backup.inventory import read_image_sources, read_names, read_sources
from plasmacloud.backup.records import EXCLUDED, LOST
from plasmacloud.backup.services.boot_check import BootedVmSource
from plasmacloud.backup.services.buckets import BucketSource
from plasmacloud.backup.services.election_and_metrics import ElectionSource, MetricsSource
from plasmacloud.backup.services.images import ImageSource
from plasmacloud.backup.services.machines import MachineSource
from plasmacloud.backup.services.object_settings import OBJECT_SETTINGS, ObjectSettingsSource
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.backup.sources import Source, StoreSource
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster.machine_config import DEFAULT_FILE
from plasmacloud.common.s3_protocol.access_keys import STORE_LINK


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """The sources of a backup. ``named`` holds names or patterns such as ``vms/web*``; None selects everything.

    ``boot`` holds patterns of the VMs whose test restore boots them and waits for ``boot_expect`` on the console.
    """

    named: tuple[str, ...] | None
    tls: TlsFiles | None
    machine: MachineSource | None = None
    election: str | None = None
    metrics_token_file: Path | None = None
    boot: tuple[str, ...] = ()
    boot_expect: str = "login:"
    boot_timeout_s: float = 300.0

    async def sources(self, client: Client) -> list[Source]:
        """Return the sources that exist now. Raises `PlasmaError`."""
        names: list[str] = []
        if self.named != ():
            # A source that is waiting to be restored is empty, and its backup would displace the good ones.
            lost, excluded = await read_names(client, LOST), await read_names(client, EXCLUDED)
            pools = await read_image_sources(client)
            there = [name for name in (*await read_sources(client, self.tls), *pools) if name not in excluded]
            for each in ("*",) if self.named is None else self.named:
                names += fnmatch.filter(there, each) if "*" in each else [each]
            if any(name.startswith("buckets/") for name in names) and (await client.get(STORE_LINK)).kvs:
                names.insert(0, OBJECT_SETTINGS)
            names = [name for name in dict.fromkeys(names) if name not in lost]
        first: Iterable[Source | None] = (self.machine, ElectionSource(self.election) if self.election else None)
        return [*(each for each in first if each is not None), *map(self.source, names)]

    def source(self, below: str) -> Source:
        """Return the source with a name such as ``vms/web1``."""
        kind, _, name = below.partition("/")
        if kind == "vms" and any(fnmatch.fnmatch(name, pattern) for pattern in self.boot):
            return BootedVmSource(name, self.tls, self.boot_expect, self.boot_timeout_s)
        if kind == "metrics":
            return MetricsSource(name, self.tls, self.metrics_token_file)
        if kind == "vms":
            return VmSource(name, self.tls)
        if kind in ("buckets", "images"):
            return BucketSource(name, self.tls) if kind == "buckets" else ImageSource(name, self.tls)
        if below == OBJECT_SETTINGS:
            return ObjectSettingsSource(self.tls)
        if kind == "machines":
            return MachineSource(name, DEFAULT_FILE, None)
        return ElectionSource(self.election or "") if kind == "election" else StoreSource()
