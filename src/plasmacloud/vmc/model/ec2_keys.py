"""Where the EC2 API stores its record of a VM."""

from typing import Final

from plasmacloud.base import store_keys

PREFIX: Final = store_keys.EC2
ID_DIGITS: Final = 17


def prefix_of(project: str) -> str:
    return f"{PREFIX}{project}/"


def instance_id(vm_uuid: str) -> str:
    return f"i-{vm_uuid.replace('-', '')[:ID_DIGITS]}"
