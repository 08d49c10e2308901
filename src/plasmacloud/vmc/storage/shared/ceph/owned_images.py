"""Opens and deletes the RBD images that a record lists, and no others. All functions block, and raise `PlasmaError`."""

import contextlib
import errno
import secrets
from collections.abc import Iterator

from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage
from plasmacloud.vmc.storage.shared.ceph.fence import break_abandoned_lock
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError, ignoring
from plasmacloud.vmc.storage.shared.ceph.librbd import Image, open_image, remove_image


def image_name(label: str, token: str) -> str:
    return f"{label.replace('@', '_')[:70]}.{token}"


def planned_image(namespace: str, label: str) -> RbdImage:
    """Return the entry that is recorded before an image is created. No other image has or will have its name."""
    name = image_name(label, secrets.token_hex(8))
    return RbdImage(namespace=namespace, name=name, id="", size_bytes=0, data_prefix="", data_pool="")


@contextlib.contextmanager
def open_owned(ceph: Ceph, entry: RbdImage, *, read_only: bool = False, snap_id: int = 0) -> Iterator[Image]:
    """Open an image or its snapshot, provided that it is still the image that ``entry`` describes.

    An operator may have reused the name. A compromised QEMU may have pointed the header at another VM's data.
    """
    with open_image(ceph, entry.name, entry.namespace, read_only=read_only) as image:
        if snap_id:
            image.select_snapshot(snap_id)
        if entry.id:
            actual, action = image.describe(), f"use the RBD image {entry.name}"
            if (actual.id, actual.data_prefix) != (entry.id, entry.data_prefix):
                raise CephError(errno.ESTALE, action, "another image has taken its name")
            parents = [(ceph.config.ceph_pool, parent.namespace, parent.id) for parent in entry.parents]
            if image.parent() not in (None, *parents):
                raise CephError(errno.EPERM, action, "it has a parent that PlasmaCloud did not give it")
        yield image


def delete_owned(ceph: Ceph, entry: RbdImage) -> None:
    """Delete an image with its snapshots. This fails with ``ENOTEMPTY`` while it has clones.

    Only one client may do this at a time. librbd moves the image to the trash, and back if another client has it open.
    Meanwhile, a second deletion can find no image and report success, so that the image would stay without a record.
    """
    with ignoring(errno.ESTALE):
        with ignoring(errno.ENOENT), open_owned(ceph, entry) as image:
            break_abandoned_lock(ceph, image)
            for name in image.snapshots():
                image.remove_snapshot(name)
        remove_image(ceph, entry.name, entry.namespace)
