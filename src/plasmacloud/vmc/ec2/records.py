"""What only the EC2 API knows about a resource, stored at ``/plasmacloud/ec2/v1/PROJECT/ID``, and the resources' IDs.

An ID is derived from the object that it names, so objects that were created in other ways have one too. They get a
record when they are first tagged or changed through this API.
"""

import hashlib
import re
import secrets
from typing import Final

import msgspec

from plasmacloud.common.network_model.incarnations import Incarnations
from plasmacloud.vmc.model.ec2_keys import ID_DIGITS

_NETWORK_PREFIXES: Final = {"network": "subnet", "group": "sg", "floating": "eipalloc"}


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The EC2 attributes of one resource. Each kind of resource uses some of the fields."""

    tags: dict[str, str] = {}
    name: str = ""  # of a key pair, group or image; in a client token, the ID of what it has created
    display_name: str = ""  # of an image whose requested name is not a valid ID
    description: str = ""
    created_s: float = 0.0
    vm: str = ""  # the UUID of the VM with which the resource ends
    disk: str = ""  # the disk of that VM, for a volume or snapshot

    ended_s: float = 0.0  # when an instance was terminated
    final_starts: int | None = None  # `VmSpec.starts` of a holder; a VM that was started since is no holder
    image: str = ""  # of an instance, to describe it after its VM is gone
    instance_type: str = ""  # likewise
    key_name: str = ""
    client_token: str = ""
    launched_with: str = ""  # the first instance of the same request, after which the reservation is named
    protected: bool = False  # see `termination_protection`
    termination_only: bool = False  # likewise
    metadata_options: dict[str, str] = {}
    forwards: bool = False  # the opposite of SourceDestCheck
    shared_keys: tuple[str, ...] = ()  # see `instance_tags`
    subnet: str = ""  # where a terminated instance was; its VM's name is in ``name``

    device: str = ""  # the device name with which a volume was attached
    keep: bool = False  # the opposite of DeleteOnTermination; see `ProjectView.ends_with_instance`
    size_bytes: int = 0  # of a volume that was never attached
    snapshot: str = ""  # the ID of the snapshot that a volume is created from
    volume_type: str = "standard"

    ipv6_rule: str = ""  # the text of a rule of the group ``name``, which is kept out of the topology
    content_id: str = ""  # of a rule whose ID does not follow from its content; see `ProjectView.rule_id`

    public_key: str = ""
    key_pair_id: str = ""  # empty if a release up to 0.3.0 created the key pair; its ID is then that of the record
    problem: str = ""  # why a snapshot or image could not be created
    digest: str = ""  # of the request that a client token belongs to


def derived_id(kind: str, *parts: str) -> str:
    """Return an ID such as ``subnet-0123456789abcdef0`` that depends only on ``parts``."""
    return f"{kind}-{hashlib.sha256(msgspec.json.encode(parts)).hexdigest()[:ID_DIGITS]}"


def network_id(incarnations: Incarnations, kind: str, name: str) -> str:
    """Return the ID of a ``network``, ``group`` or ``floating`` address, which a successor does not inherit."""
    return derived_id(_NETWORK_PREFIXES[kind], incarnations.identity(kind, name))


def random_id(kind: str) -> str:
    return derived_id(kind, secrets.token_hex())


def slug(text: str, length: int) -> str:
    """Return a text as a valid name for a VM or network of at most ``length`` characters, which may be empty."""
    return re.sub("[^a-z0-9]+", "-", text.lower()).strip("-")[:length].rstrip("-")


def unique_name(text: str, otherwise: str) -> str:
    """Return a name that begins like ``text`` and ends with random digits."""
    return f"{slug(text, 23) or otherwise}-{secrets.token_hex(4)}"
