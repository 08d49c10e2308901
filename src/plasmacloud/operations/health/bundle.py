"""The support bundle: the cluster's state and every machine's logs in one archive, without secrets.

A bundle is needed most when something is broken, so a part that cannot be collected is noted and the rest is kept.

``status.json`` and ``doctor.json`` have the results of those commands, and ``records.json`` has the store's records of
machines, VMs, replicas, networks, backups and tasks. ``machines/NAME/`` has the newest logs of the roles and the
kernel, the roles' states and command lines, and the machine's addresses, routes, memory and free space.
"""

import asyncio
import contextlib
import io
import re
import tarfile
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final

import msgspec

from plasmacloud.backup.records import REPORTS
from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client
from plasmacloud.cluster import records as cluster_records
from plasmacloud.cluster.diagnostics import collect_diagnostics
from plasmacloud.cluster.endpoint_list import read_endpoints
from plasmacloud.cluster.machine_client import MachineClient
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.roles import CLUSTER_PORT
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.tasks.records import PREFIX as TASKS
from plasmacloud.identity.redaction import redact
from plasmacloud.operations.api.examination import examine
from plasmacloud.operations.api.status import cluster_report
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.operations.health.snapshot_watcher import read_snapshot
from plasmacloud.vmc.model import records, replica_status
from plasmacloud.vmc.model.failover_settings import FAILOVER
from plasmacloud.vmc.service import vms

PREFIXES: Final = (
    cluster_records.MACHINES,
    cluster_records.ALIVE,
    cluster_records.DRILLS,
    cluster_records.REJECTED,
    *vms.PREFIXES,
    *replica_status.PREFIXES,
    records.MOVES,
    FAILOVER,
    network_records.PREFIX,
    REPORTS,
    TASKS,
)
"""The only records that a bundle contains. Accounts, keys, tokens and cloud-init data have other prefixes."""
_PART_S: Final = 60.0
_ALIVE_S: Final = 10.0
_PARALLEL_MACHINES: Final = 8


class Bundle:
    """Writes a bundle into ``archive``, on the member ``machine``. ``missing`` has the reason for each missing part."""

    def __init__(self, archive: tarfile.TarFile, machine: MachineConfig, say: Callable[[str], None]) -> None:
        self._archive, self._machine, self._say = archive, machine, say
        self._slots = asyncio.Semaphore(_PARALLEL_MACHINES)
        self.missing: dict[str, str] = {}

    async def collect(self, client: Client) -> None:
        """Collect all parts. Raises `OSError` if the archive cannot be written."""
        async with self._part(self._machine.name):
            self._add_machine(self._machine.name, await asyncio.to_thread(collect_diagnostics, self._machine.run_dir))
        stored: dict[str, Any] = {}
        async with self._part("the store's records"):
            for prefix in PREFIXES:
                for pair in await client.get(prefix, prefix=True, serializable=True):  # This needs no quorum.
                    stored[pair.key.decode(errors="replace")] = _document(pair.value)
            self._add_json("records.json", stored)
        async with contextlib.aclosing(MachineClient(self._machine.tls)) as machines:
            others = (self._fetch(machines, name, url) for name, url in self._other_machines(stored).items())
            await asyncio.gather(self._add_status(client), self._add_advice(client), *others)
        if self.missing:
            self._add("missing.txt", redact("".join(f"{part}: {why}\n" for part, why in sorted(self.missing.items()))))

    def _other_machines(self, stored: Mapping[str, Any]) -> dict[str, str]:
        """Return the URLs of the other members by name. Without the store, only its own machines are known."""

        def field_by_name(prefix: str, field: str) -> dict[str, str]:
            return {key.removeprefix(prefix): it[field] for key, it in stored.items() if key.startswith(prefix) and it}

        own = self._machine
        hosts = field_by_name(cluster_records.MACHINES, "address")
        if not stored:
            known = (parse_address(endpoint).host for endpoint in read_endpoints(own.endpoints_file))
            hosts = {host: host for host in known if host != own.address}
        urls = {name: Address(host, CLUSTER_PORT).url_with(own.scheme) for name, host in hosts.items()}
        urls |= field_by_name(cluster_records.ALIVE, "url")
        return {name: url for name, url in urls.items() if name != own.name}

    async def _fetch(self, machines: MachineClient, name: str, url: str) -> None:
        async with self._slots, self._part(name):
            await machines.send("GET", f"{url}/livez", timeout_s=_ALIVE_S)
            files = await machines.call(dict[str, str], "GET", f"{url}/v1/diagnostics", timeout_s=_PART_S)
            self._add_machine(name, files)

    async def _add_status(self, client: Client) -> None:
        async with self._part("the cluster's status"):
            self._add_json("status.json", cluster_report(build_overview(await read_snapshot(client))))

    async def _add_advice(self, client: Client) -> None:
        async with self._part("the doctor's findings"):
            self._add_json("doctor.json", await examine(client, self._machine.tls))

    @contextlib.asynccontextmanager
    async def _part(self, name: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(_PART_S):
                yield
        except (PlasmaError, TimeoutError) as error:
            self.missing[name] = str(error) or f"no answer within {_PART_S:g} s"
            self._say(f"could not collect {name}: {self.missing[name]}")
        else:
            self._say(f"collected {name}")

    def _add_machine(self, machine: str, files: Mapping[str, str]) -> None:
        for name, text in files.items():
            self._add(f"machines/{machine}/{name}", text)

    def _add_json(self, name: str, value: object) -> None:
        self._add(name, redact(msgspec.json.format(msgspec.json.encode(value)).decode()) + "\n")

    def _add(self, name: str, text: str) -> None:
        data = text.encode()
        member = tarfile.TarInfo("plasma-bundle/" + re.sub(r"\.{2,}", "_", name))  # Other machines choose names too.
        member.size, member.mtime, member.mode = len(data), int(time.time()), 0o600
        self._archive.addfile(member, io.BytesIO(data))


def _document(value: bytes) -> Any:
    """Decode a record, or return None if it is not JSON."""
    try:
        return msgspec.json.decode(value)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None
