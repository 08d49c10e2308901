"""Adapts the cloud-init settings of a clone or a restored copy, so that it does not take its original's addresses."""

import re
from collections.abc import Callable

from msgspec.structs import replace

from plasmacloud.vmc.model.records import CloudInit, VmSpec


def with_own_addresses(spec: VmSpec, warn: Callable[[str], None]) -> VmSpec:
    """Return the spec of a copy that uses DHCP under its own client ID."""
    if spec.ip:
        change = f"`plasma vm set {spec.name} --ip ADDRESS/PREFIX --gateway ADDRESS`"
        warn(f"{spec.name} uses DHCP instead of the address {', '.join(spec.ip)}; give it its own with {change}")
    return replace(spec, ip=(), gateway=(), dhcp_by_mac=bool(spec.cloud_init))


def seed_for_clone(seed: CloudInit, name: str, warn: Callable[[str], None]) -> CloudInit:
    """Return the data without a network-config that fits only the original."""
    if not is_bound_to_one_vm(seed.network_config):
        return seed
    warn(f"{name} uses DHCP on its first NIC, because the original's network-config has static or MAC addresses")
    return replace(seed, network_config="")


def with_instance_id(seed: CloudInit, instance_id: str) -> CloudInit:
    """Return the data with this instance ID in the user's meta-data. cloud-init would otherwise not notice a clone."""
    import yaml

    document = _load(seed.meta_data)
    if not isinstance(document, dict):
        return seed
    return replace(seed, meta_data=yaml.safe_dump(document | {"instance-id": instance_id}, sort_keys=False))


def instance_id_of(spec: VmSpec, seed: CloudInit) -> str:
    """Return the instance ID that the guest sees. cloud-init has a constant one for meta-data that names none."""
    if not seed.meta_data:
        return spec.instance_id or spec.uuid
    document = _load(seed.meta_data)
    return str(document.get("instance-id", "nocloud")) if isinstance(document, dict) else "nocloud"


def is_bound_to_one_vm(network_config: str) -> bool:
    """Return whether a network-config of either version has a MAC address or a static address."""
    text = re.sub(r"(?m)(^|\s)#.*", "", network_config)
    static_v2 = r"""addresses["']?:[\s\["'-]*[0-9a-fA-F.:]+/\d"""  # Those of name servers have no prefix length.
    return re.search(rf"""mac_?address|type["']?:[\s"']*static|{static_v2}""", text) is not None


def _load(text: str) -> object:
    import yaml

    try:
        return yaml.safe_load(text)
    except (yaml.YAMLError, ValueError, RecursionError):
        return None
