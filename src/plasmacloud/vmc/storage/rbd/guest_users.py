"""The Ceph users of guests. Each generation has its own, which can reach only the objects of its VM's images.

With `CephPool.shared_key`, no such user is created, and the pool's own user stands in for each.
"""

import base64
import errno
import zlib
from collections.abc import Iterable, Iterator
from typing import Final

from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError, ignoring

_MONITOR_CAPS: Final = "allow service mon r, allow service osd r"
"""Ceph's ``profile rbd`` would also let a guest's QEMU blocklist other clients."""
_KEY_TYPES: Final = {1: "aes", 2: "aes256k"}
"""A key's first byte gives its type. The hosts' library has that of the pool's key, but may lack Ceph's default."""


def user_name(ceph_pool: str, pool: str, disk: str, generation: int) -> str:
    """Return the name of a generation's user, without the prefix ``client.``. All Ceph pools share these names."""
    return f"plasma.{pool}-{zlib.crc32(ceph_pool.encode()):08x}.{disk.replace('@', '_')}.g{generation}"


def osd_caps(ceph_pool: str, images: Iterable[RbdImage]) -> str:
    """Return the capabilities to write these images, and to read their parents."""
    grants: set[str] = set()
    for image in images:
        grants.update(_grants(ceph_pool, image, "rwx"))
        grants.update(grant for parent in image.parents for grant in _grants(ceph_pool, parent, "r class-read"))
    return ", ".join(sorted(grants))


def _grants(ceph_pool: str, image: RbdImage, access: str) -> Iterator[str]:
    for rights, pool, prefix in (
        ("r class-read", ceph_pool, f"rbd_id.{image.name}"),
        ("class rbd metadata_list", ceph_pool, "rbd_info"),
        ("class rbd dir_state_assert", ceph_pool, "rbd_directory"),  # QEMU checks that the namespace exists.
        ("class rbd dir_get_name", ceph_pool, "rbd_directory"),  # A clone opens its parent by ID.
        (access, ceph_pool, image.header),
        (access, ceph_pool, f"rbd_object_map.{image.id}"),
        (access, image.data_pool, f"{image.data_prefix}."),
    ):
        if '"' in pool + image.namespace + prefix:
            raise CephError(errno.EINVAL, f"grant access to the image {image.name!r}", "a name has a quotation mark")
        namespace = "" if prefix == "rbd_info" else image.namespace  # This object has the pool's RBD settings.
        yield f'allow {rights} pool="{pool}" namespace="{namespace}" object_prefix "{prefix}"'


def grant(ceph: Ceph, user: str, caps: str) -> None:
    """Create a user with these OSD capabilities, or change them for its later connections. Raises `CephError`."""
    if ceph.config.shared_key:
        return
    key_type = _KEY_TYPES.get(base64.b64decode(ceph.config.key)[0], "preferred")  # Older monitors ignore it.
    arguments = {"entity": f"client.{user}", "caps": ["mon", _MONITOR_CAPS, "osd", caps]}
    try:
        ceph.command("auth get-or-create", key_type=key_type, **arguments)
        return
    except CephError as error:  # The user may exist with other capabilities, or Ceph may refuse this type of key.
        if error.errno in (errno.ETIMEDOUT, errno.EACCES):
            raise
    with ignoring(errno.ENOENT):
        ceph.command("auth caps", **arguments)
        return
    ceph.command("auth get-or-create", **arguments)


def read_key(ceph: Ceph, user: str) -> str:
    if ceph.config.shared_key:
        return ceph.config.key
    return str(ceph.command("auth get-key", entity=f"client.{user}")["key"])


def delete_user(ceph: Ceph, user: str) -> None:
    if not ceph.config.shared_key:
        with ignoring(errno.ENOENT):
            ceph.command("auth rm", entity=f"client.{user}")
