"""One authenticated request: its caller, its view of the project, its permission checks and its record writes."""

import dataclasses
import hashlib
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, delete, missing, mod_revision, put
from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.incarnations import Incarnations
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.projects import qualify
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
from plasmacloud.vmc.ec2.records import Record, derived_id, network_id
from plasmacloud.vmc.ec2.view import ProjectView, read_view
from plasmacloud.vmc.model.associations import record_associations
from plasmacloud.vmc.model.ec2_keys import prefix_of
from plasmacloud.vmc.service.vms import Busy

if TYPE_CHECKING:
    from plasmacloud.vmc.ec2.jobs import Jobs

ClientToken = Annotated[str, msgspec.Meta(max_length=64)]

TERMINATED_S: Final = 3600.0
"""How long a terminated instance stays visible."""
TOKEN_S: Final = 86_400.0
NOT_CREATED: Final = "none"
"""The result of a client token at the index at which its request stopped short of its maximum count."""
MAX_RECORDS: Final = 20_000
MAX_RECORD_BYTES: Final = 4 << 20
_ATTEMPTS: Final = 20
_SWEPT_AT_ONCE: Final = 50


@dataclass
class Call:
    """What an action's handler works with. A handler that changes anything calls `authorize` first."""

    client: Client
    actor: Actor
    view: ProjectView
    region: str
    digest: str
    """A hash of the action and its parameters."""
    dry_run: bool
    needs: tuple[str, ...]
    may_need: tuple[str, ...]
    jobs: "Jobs"
    pool_tls: TlsFiles | None
    about: list[str] = field(default_factory=list)
    """The full names of the objects that the request concerns, for the audit log."""

    @property
    def project(self) -> str:
        return self.view.project

    @property
    def zone(self) -> str:
        """The only availability zone. It is named after the region that the caller has signed for."""
        return f"{self.region}a"

    def check_zone(self, zone: str) -> None:
        if zone not in ("", self.zone):
            raise invalid(f"the availability zone {zone!r} does not exist; the only one is {self.zone}")

    def qualify(self, name: str) -> str:
        return qualify(name, self.project)

    def require(self, permission: str, name: str) -> None:
        """Check a permission that the action needs only for some parameters. Call it before `authorize`."""
        assert permission in (*self.needs, *self.may_need), f"the table of actions lacks {permission}"
        self.about += [name] if name not in self.about else []
        self.actor.require(permission, name)

    def authorize(self, *names: str) -> None:
        """Check the action's permissions on these objects, or else on the whole project. A dry run ends here."""
        for permission in self.needs:
            for name in names:
                self.require(permission, name)
            if not names:
                self.actor.require_in(permission, self.project)
        if self.dry_run:
            raise Ec2Error("DryRunOperation", "the caller has the permissions for this request, but DryRun is set")

    def as_service(self) -> "Call":
        """Return this request without the caller's restrictions, for what the API adds by itself."""
        return dataclasses.replace(self, actor=UNRESTRICTED)

    async def refresh(self) -> ProjectView:
        self.view = await read_view(self.client, self.project, self.actor)
        return self.view

    async def edit_network(self, edit: Callable[[Topology], Topology], also: Txn | None = None) -> None:
        """Change the project's topology. EC2 has no way to confirm a change, so there is no trial period."""
        await change(self.client, edit, trial_s=0, actor=self.actor, also=also)

    async def associate(self, edit: Callable[[Topology], Topology]) -> None:
        """Change the groups or addresses of instances. What the edit adds to an instance ends with it."""
        changes: list[Txn] = []

        def recording(before: Topology) -> Topology:
            after = edit(before)
            changes[:] = (record_associations(it.spec, before, after) for it in self.view.instances.values())
            return after

        def storing(_incarnations: Mapping[str, Incarnations]) -> Txn:
            return Txn().then(*(write for txn in changes for write in txn.success))

        await change(self.client, recording, trial_s=0, actor=self.actor, also=storing)

    async def create_in_network(
        self, kind: str, name: str, edit: Callable[[Topology], Topology], record: Record
    ) -> str:
        """Apply an edit that creates a resource of the topology, store its record with it, and return its ID."""
        resource_id = ""

        def storing(incarnations: Mapping[str, Incarnations]) -> Txn:
            nonlocal resource_id
            resource_id = network_id(incarnations[self.project], kind, name)
            return self.storing({resource_id: record})

        await self.sweep()
        await change(self.client, edit, trial_s=0, actor=self.actor, also=storing)
        return resource_id

    def key(self, resource_id: str) -> str:
        return prefix_of(self.project) + resource_id

    def storing(self, records: dict[str, Record | None]) -> Txn:
        """Return a transaction that writes these records, and deletes those that are None."""
        if len(self.view.records) >= MAX_RECORDS and any(
            it and name not in self.view.records for name, it in records.items()
        ):
            raise Ec2Error("ResourceLimitExceeded", f"a project can have at most {MAX_RECORDS} EC2 records")
        sizes = self.view.record_bytes
        growth = sum(
            len(msgspec.json.encode(it)) - sizes.get(name, 0)
            for name, it in records.items()
            if it is not None and not it.ended_s  # A termination must always be possible.
        )
        if growth > 0 and sum(sizes.values()) + growth > MAX_RECORD_BYTES:
            limit = f"{MAX_RECORD_BYTES >> 20} MiB"
            raise Ec2Error(
                "ResourceLimitExceeded", f"the tags and other EC2 records of a project can take at most {limit}"
            )
        return Txn().then(
            *(
                delete(self.key(name))
                if record is None
                else put(self.key(name), rewrite(self.view.stored.get(self.key(name)), record))
                for name, record in records.items()
            )
        )

    def replacing(self, records: dict[str, Record | None]) -> Txn:
        """Like `storing`, but only if the records are still as they are in the view."""
        keys = map(self.key, records)
        return self.storing(records).when(*(mod_revision(key) == self.view.revision_of(key) for key in keys))

    async def commit_new(self, txn: Txn) -> bool:
        """Store a resource that has only a record, and refresh the view. Return whether the conditions held."""
        claim = self.view.claim()
        succeeded = (await self.client.txn(txn.when(*claim.compares).then(*claim.success))).succeeded
        await self.refresh()
        return succeeded

    async def update(self, resource_id: str, edit: Callable[[Record], Record]) -> None:
        """Change one record by compare-and-swap."""
        key = self.key(resource_id)
        for _ in range(_ATTEMPTS):
            stored = (await self.client.get(key)).first
            before = self.view.record(resource_id) if stored is None else msgspec.json.decode(stored.value, type=Record)
            unchanged = mod_revision(key) == (0 if stored is None else stored.mod_revision)
            after = edit(before)
            if (await self.client.txn(self.storing({resource_id: after}).when(unchanged))).succeeded:
                self.view.record_bytes[resource_id] = len(msgspec.json.encode(after))
                return
        raise Busy(f"the change to {resource_id} kept conflicting with concurrent changes", hint="try again")

    def created_before(self, token: str, index: int = 0) -> str:
        """Return the ID of the resource that an earlier request with this client token has created, or ""."""
        record = self.view.records.get(self._token_id(token, index)) if token else None
        if record is not None and record.digest != self.digest:
            raise Ec2Error("IdempotentParameterMismatch", f"the client token {token!r} was used with other parameters")
        return "" if record is None else record.name

    def creating(self, records: dict[str, Record], token: str, index: int = 0) -> Txn:
        """Return a transaction that stores new records, unless the client token is used. The first ID is the result."""
        if not token:
            return self.storing({**records})
        name = self._token_id(token, index)
        used = Record(name=next(iter(records)), digest=self.digest, created_s=time.time())
        return self.storing({**records, name: used}).when(missing(self.key(name)))

    def forgetting(self, token: str, index: int) -> Txn:
        """Return a transaction that makes a client token usable again."""
        return self.storing({self._token_id(token, index): None})

    async def end_token(self, token: str, index: int) -> None:
        """Record that a request has succeeded with only ``index`` resources, so that a replay creates no more."""
        if token:
            key = self.key(self._token_id(token, index))
            record = Record(name=NOT_CREATED, digest=self.digest, created_s=time.time())
            await self.client.txn(Txn().when(missing(key)).then(put(key, msgspec.json.encode(record))))

    def _token_id(self, token: str, index: int) -> str:
        return derived_id("token", token, str(index))

    async def sweep(self) -> None:
        """Remove some expired client tokens, and records of deleted objects. A conflict leaves them for later."""
        now_s = time.time()
        stale: dict[str, Record | None] = dict.fromkeys(self.view.orphaned_network_records())
        for name, record in self.view.records.items():
            if name in self.view.terminated and not record.ended_s:
                stale[name] = replace(record, ended_s=now_s)
            elif name in self.view.terminated and name not in self.view.holders:
                stale |= {name: None} if now_s - record.ended_s > TERMINATED_S else {}
            elif (record.vm and record.vm not in self.view.uuids) or (
                record.digest and now_s - record.created_s > TOKEN_S
            ):
                stale[name] = None
        if stale:
            await self.client.txn(self.replacing(dict(list(stale.items())[:_SWEPT_AT_ONCE])))


def digest_of(form: dict[str, str]) -> str:
    return hashlib.sha256(msgspec.json.encode(sorted(form.items()))).hexdigest()
