"""Changes a VM's settings."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from plasmacloud.client import Txn, put
from plasmacloud.common.tasks.changes import note_change
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.admission import hosts_that_count
from plasmacloud.vmc.model.cloud_init import check_size, stored_seed
from plasmacloud.vmc.model.cloud_init_options import CLOUD_INIT_OPTIONS, CloudInitOptions, with_files, with_options
from plasmacloud.vmc.model.configuration import configure, grown_size
from plasmacloud.vmc.model.cpu_models import check_model
from plasmacloud.vmc.model.declarations import given_values, optional_fields
from plasmacloud.vmc.model.guest_network import has_network_settings
from plasmacloud.vmc.model.hardware_changes import keep_nic_address
from plasmacloud.vmc.model.quotas import image_refusals
from plasmacloud.vmc.model.records import CloudInit, Owner, VmSpec
from plasmacloud.vmc.model.setting_texts import describe_changes
from plasmacloud.vmc.model.settings import BASIC_SETTINGS, CHANGEABLE_SETTINGS, Configuration
from plasmacloud.vmc.model.user_data import seed_warnings
from plasmacloud.vmc.service.projects.allocation import in_turn, snapshot_projects
from plasmacloud.vmc.service.vms.actions import may_run
from plasmacloud.vmc.service.vms.checks import (
    Warn,
    admit,
    allocate_address,
    check_after,
    check_cloud_init,
    check_hardware,
    check_network,
    stored_network,
)
from plasmacloud.vmc.service.vms.errors import NotAllowedInProject, VmRuns
from plasmacloud.vmc.service.vms.first_boot import check_without_first_boot, may_have_booted, with_first_boot
from plasmacloud.vmc.service.vms.logins import LoginEdit, with_seed
from plasmacloud.vmc.service.vms.network_checks import check_joined_networks
from plasmacloud.vmc.service.vms.reads import read_allocator
from plasmacloud.vmc.service.vms.writes import Also, join_transactions, write_spec

if TYPE_CHECKING:
    from plasmacloud.client import Client

    class _OptionalSettings(Configuration, frozen=True, kw_only=True):
        cloud_init: CloudInit | None = None
        guest_password: str | None = None
        hardware: int | None = None

else:
    _OptionalSettings = msgspec.defstruct(
        "_OptionalSettings", optional_fields(CHANGEABLE_SETTINGS.values()), bases=(Configuration,), kw_only=True
    )


class VmPatch(_OptionalSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Changes to a VM. Omitted settings are unchanged.

    ``tags`` replaces all tags, whereas ``add_tags`` and ``remove_tags`` keep the others. ``cloud_init`` keeps the
    stored SSH keys unless it has keys of its own, and ``ssh_keys`` replaces only the keys. Replaced keys leave
    the guest, as do ``remove_ssh_keys``, which are keys, fingerprints or comments.
    An unchanged ``guest_password`` is set again only with ``reapply_guest_password``. ``user_data`` replaces that file.
    New user data runs only with ``repeat_first_boot``, which gives the guest a new instance ID.
    """

    add_tags: tuple[str, ...] = ()
    remove_tags: tuple[str, ...] = ()
    add_ssh_keys: tuple[str, ...] | None = None
    remove_ssh_keys: tuple[str, ...] | None = None
    reapply_guest_password: bool | None = None
    remove_guest_password: bool | None = None
    user_data: str | None = None
    repeat_first_boot: bool | None = None

    @property
    def login_edit(self) -> LoginEdit:
        keys = self.add_ssh_keys or (), self.remove_ssh_keys or ()
        return LoginEdit(
            *keys, bool(self.guest_password and self.reapply_guest_password), bool(self.remove_guest_password)
        )

    def configuration_for(self, spec: VmSpec) -> Configuration:
        """Return the configuration in which the added and removed tags are applied to those of ``spec``."""
        if not (self.add_tags or self.remove_tags):
            return self.configuration
        tags = {*(spec.tags if self.tags is None else self.tags), *self.add_tags} - {*self.remove_tags}
        return msgspec.structs.replace(self.configuration, tags=tuple(tags))

    def seed_edit(self) -> Callable[[CloudInit | None], CloudInit | None] | None:
        """Return the function that changes the stored cloud-init data, or None if that data is unchanged."""
        files, options = self.cloud_init, CloudInitOptions(**given_values(self, CLOUD_INIT_OPTIONS))
        if not files and options == CloudInitOptions() and not any(self.login_edit) and self.user_data is None:
            return None

        def edited(before: CloudInit | None) -> CloudInit | None:
            seed = with_options(with_files(before, files) if files else before, options)
            if self.user_data is not None:
                seed = msgspec.structs.replace(seed or CloudInit(user_data=""), user_data=self.user_data)
            return self.login_edit.applied_to(seed) if any(self.login_edit) else seed

        return edited


async def change(
    client: "Client",
    name: str,
    patch: VmPatch | None = None,
    *,
    cloud_init: CloudInit | Callable[[CloudInit | None], CloudInit | None] | None = None,
    configuration: Configuration | Callable[[VmSpec], Configuration] | None = None,
    warn: Warn = None,
    dry_run: bool = False,
    also: Also = None,
    **fields: Any,
) -> VmSpec:
    """Apply ``patch``, whose fields may also be keyword arguments. Raises `VmError` or `ConfigError`.

    ``cloud_init`` and ``configuration`` replace those parts of the patch. They may be functions of the stored state,
    which are called again after a conflict.

    A running guest gets new disk sizes and hot-pluggable devices at once, and other hardware at its next start.
    """
    project, say = project_of(name), warn or (lambda _: None)
    patch = msgspec.structs.replace(patch or VmPatch(), **fields)
    cloud_init, configuration = cloud_init or patch.seed_edit(), configuration or patch.configuration_for
    wanted = given_values(msgspec.structs.replace(patch, cloud_init=None), BASIC_SETTINGS)
    cpu_model, disk_bytes = wanted.pop("cpu_model", None), wanted.pop("disk_bytes", None)
    card = stored_network(wanted["network"], project) if "network" in wanted else None
    if card is not None:
        wanted |= {"network": card.network, "segment": card.segment}
    if "after" in wanted:
        wanted["after"] = await check_after(client, name, wanted["after"])
    if "hardware" in wanted:
        wanted["hardware"] = check_hardware(wanted["hardware"])

    replaced: list[VmSpec] = []

    async def changed(before: VmSpec, owner: Owner | None) -> tuple[VmSpec, Txn]:
        replaced.append(before)
        now = await read_allocator(client, project)  # It is read after the spec, so it has every volume of the spec.
        copies = now.placement.places.copies.get(before.disk)
        spec = msgspec.structs.replace(before, **wanted)
        if card is not None:  # First, so that the allocation cannot tell about a network that is not allowed.
            check_network(now, before, card.segment)
        segment, txn = await allocate_address(client, name, card.segment if card is not None else "")
        spec = msgspec.structs.replace(spec, segment=segment or spec.segment)
        spec = keep_nic_address(before, spec)
        if cpu_model is not None:
            model = check_model(cpu_model, hosts_that_count(now.inventory))
            spec = msgspec.structs.replace(spec, cpu_model=model, default_cpu_model="")
        if disk_bytes and disk_bytes != before.disk_bytes:
            before_bytes = (copies.size_bytes if copies else 0) or before.disk_bytes
            spec = msgspec.structs.replace(spec, disk_bytes=grown_size("the root disk", disk_bytes, before_bytes))
        settings = configuration(before) if callable(configuration) else configuration
        pool = now.inventory.pools.get(spec.pool)
        spec = configure(spec, settings, copies.volumes if copies else {}, pool.images if pool else ())
        for refusal in image_refusals(before, spec, await snapshot_projects(client, before, spec)):
            raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
        spec = now.sized(before, spec)
        reads_seed = cloud_init or patch.repeat_first_boot or has_network_settings(spec)
        old = await stored_seed(client, before) if reads_seed else None
        spec, seed = _with_managed_network(before, spec, cloud_init(old) if callable(cloud_init) else cloud_init)
        if seed is not None:
            if not before.cloud_init and owner is not None and may_run(owner):
                raise VmRuns(f"{name} runs without a cloud-init disk", hint=f"stop {name} first")
            spec = with_seed(spec, old, check_size(seed), patch.login_edit, say)
            for warning in seed_warnings(seed, name):
                say(warning)
            txn = txn.then(put(records.SEEDS + name, rewrite((await client.get(records.SEEDS + name)).first, seed)))
        if patch.repeat_first_boot:
            spec = with_first_boot(spec, old, seed or old, say)
        elif old is not None and may_have_booted(before, owner):
            check_without_first_boot(before, spec, old, seed or old, say)
        elif seed is not None and may_have_booted(before, owner):
            say(f"{name} gets its first cloud-init data, which runs at its next start and may renew its SSH host keys")
        await admit(client, now, before, spec, warn)
        if seed is not None or spec.managed_network:
            check_cloud_init(now, before, spec, seed or await stored_seed(client, before))
        nics = await check_joined_networks(client, before, spec, say, is_typed=True)
        return spec, join_transactions(txn, nics, now.transaction(spec), also(spec) if also else Txn())

    async with in_turn(client):
        written = await write_spec(client, name, changed, dry_run=dry_run)
    if not dry_run:
        note_change("change", name, "vm", describe_changes(replaced[-1], written), written.uuid)
    return written


def _with_managed_network(before: VmSpec, spec: VmSpec, seed: CloudInit | None) -> tuple[VmSpec, CloudInit | None]:
    """Return the spec and the new cloud-init data, adjusted if the VM gets its first network settings."""
    if has_network_settings(spec) and not before.managed_network:
        spec = msgspec.structs.replace(spec, managed_network=True)
        seed = seed or (None if before.cloud_init else CloudInit(user_data=""))
    return spec, seed
