"""The names by which a VM refers to images, networks and other VMs.

Specs store full names. Users write names relative to the VM's project: ``lan`` is the project's own network, and
``lan@default`` is another's. A plain image name falls back to the shared images of the project ``default``.
"""

from collections.abc import Collection

from msgspec.structs import replace

from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.identity.projects import project_of, qualify, relative_name, short_name
from plasmacloud.vmc.model.records import VmSpec


def is_named_network(network: str) -> bool:
    """Return whether a network belongs to a project, unlike ``none``, ``user`` and bridges."""
    return network not in ("", "none", "user") and ":" not in network


def full_network(network: str, project: str) -> str:
    return qualify(network, project) if is_named_network(network) else network


def relative_network(network: str, project: str) -> str:
    return relative_name(network, project) if is_named_network(network) else network


def full_image(image: str, project: str, existing: Collection[str]) -> str:
    """Return the image that a name stands for: the project's own if that exists, and otherwise the shared one."""
    own = qualify(image, project)
    return own if "@" in image or own in existing else image


def relative_image(image: str, project: str) -> str:
    return short_name(image) if project_of(image) == project else image


def names_image(given: str, stored: str, project: str) -> bool:
    """Return whether a name that a user has written can stand for the image from which a disk was created."""
    return stored in (given, qualify(given, project))


def moved_to(spec: VmSpec, source: str) -> VmSpec:
    """Adapt a copy of a VM of the project ``source`` to its own project, and to its networks of the same names."""
    project = project_of(spec.name)
    if project == source:
        return spec

    def moved(network: str) -> str:
        name = card.network if (card := parse_nic(network)) else network
        return qualify(short_name(name), project) if is_named_network(name) and project_of(name) == source else name

    nics = tuple(replace(nic, network=moved(nic.network)) for nic in spec.devices.nics)
    devices = replace(spec.devices, nics=nics)
    return replace(spec, segment=moved(spec.segment), devices=devices, after=(), priority=min(spec.priority, 0))
