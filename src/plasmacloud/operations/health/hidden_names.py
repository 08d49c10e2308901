"""Removes the names that a policy hides from findings about the whole cluster.

Such findings must be computed from all projects to be true, and any of their sentences can name a VM, an image, a
network resource or a tenant.
"""

import contextlib
import re
from collections.abc import Iterable
from typing import Any, Final, TypeVar, cast

import msgspec

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.topology import KINDS
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.service.visibility import sees_vm
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN_NAMES

_PLACEHOLDER: Final = "[hidden]"
_NAME: Final = re.compile(r"[\w@-]+(?:\.[\w@-]+)*")
_BUCKET: Final = re.compile(r"(?:(?<=buckets/)|(?<=the bucket ))[a-z0-9][a-z0-9.-]*[a-z0-9]")
_AFTER_PROJECT: Final = re.compile(r"(?:-[0-9a-f]{4,})?(?:[.@].*)?")
Finding = TypeVar("Finding")


class Subjects(msgspec.Struct, frozen=True):
    """The objects of projects that findings can name."""

    disks: dict[str, str] = {}
    """The disk of each VM, which is empty if it is unknown."""
    images: list[str] = []
    network_resources: list[str] = []

    @classmethod
    def of(cls, snapshot: Snapshot) -> "Subjects":
        inventory, resources = snapshot.inventory, list[str]()
        with contextlib.suppress(NetworkError):  # Findings name nothing of an unreadable topology.
            resources = [name for kind in KINDS for name in snapshot.networks.topology.of(kind)]
        images = {name for pool in inventory.pools.values() for name in pool.images}
        images.update(name for server in snapshot.disks.servers.values() for name in server.images)
        disks = {name: vm.spec.disk if vm.spec else "" for name, vm in inventory.vms.items()}
        disks = {each.vm: "" for incident in snapshot.incidents for each in incident.returns} | disks
        return cls(disks, sorted(images.difference(BUILT_IN_NAMES)), resources)


class HiddenNames(msgspec.Struct, frozen=True):
    """What a user may not see. It is false if that is nothing.

    The names of ``projects`` are hidden too, which are also those of their metrics tenants. So is every full name in
    these projects, even of a deleted object, except for the VMs in ``visible``.
    """

    names: frozenset[str] = frozenset()
    projects: frozenset[str] = frozenset()
    visible: frozenset[str] = frozenset()

    @classmethod
    def of(cls, subjects: Subjects, actor: Actor) -> "HiddenNames":
        if actor.unrestricted:
            return cls()
        visible = frozenset(vm for vm in subjects.disks if sees_vm(actor, vm))
        names = {name for vm, disk in subjects.disks.items() if vm not in visible for name in (vm, disk) if name}
        names.update(name for name in subjects.images if not actor.may("image.read", name))
        names.update(name for name in subjects.network_resources if not actor.may("network.read", name))
        projects = actor.denied_projects("vm.read") - {DEFAULT_PROJECT}
        return cls(frozenset(names), projects, visible if projects else frozenset())

    def __bool__(self) -> bool:
        return bool(self.names or self.projects)

    def hides(self, word: str) -> bool:
        """Return whether a word is a hidden name."""
        if word in self.names or word in self.projects:
            return True
        # The name of a disk or a file continues after the project.
        _, at, rest = word.partition("@")
        return bool(at) and word not in self.visible and any(_begins_with(rest, it) for it in self.projects)

    def redact_text(self, text: str) -> str:
        text = _BUCKET.sub(_PLACEHOLDER, text) if self.projects else text  # Findings do not know a bucket's project.
        return _NAME.sub(lambda word: _PLACEHOLDER if self.hides(word[0]) else word[0], text)

    def redact(self, finding: Finding) -> Finding:
        """Redact every sentence in a structure. Single words stay, because a host can have the same name as a VM."""
        return cast(Finding, self._redact(finding)) if self else finding

    def redact_advice(self, advice: Iterable[Advice]) -> tuple[Advice, ...]:
        """Redact advice, whose subject is the beginning of its sentence."""
        return tuple(msgspec.structs.replace(self.redact(it), subject=self.redact_text(it.subject)) for it in advice)

    def _redact(self, value: Any) -> Any:
        if type(value) is str:
            return self.redact_text(value) if " " in value else value
        if isinstance(value, msgspec.Struct):
            return msgspec.structs.replace(value, **self._redact(msgspec.structs.asdict(value)))
        if isinstance(value, dict):
            return {key: self._redact(each) for key, each in value.items()}
        if isinstance(value, tuple | list):
            return getattr(value, "_make", type(value))(map(self._redact, value))  # Named tuples have `_make`.
        return value


def _begins_with(text: str, project: str) -> bool:
    return text.startswith(project) and _AFTER_PROJECT.fullmatch(text, len(project)) is not None
