"""Takes over RBD images that another hypervisor has created. All functions block, and raise `PlasmaError`.

An image is claimed by renaming it. Only one claim can succeed, and the other hypervisor, which knows the old name, can
then neither start a guest on the image nor delete it together with its own VM.
"""

import errno
import hashlib
import re
from typing import Final

from plasmacloud.vmc.model.adopted_images import AdoptedImage
from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError, ignoring
from plasmacloud.vmc.storage.shared.ceph.librbd import Image, name_of_image, open_image, rename_image
from plasmacloud.vmc.storage.shared.ceph.owned_images import image_name
from plasmacloud.vmc.storage.shared.images.protocol import Answer, ImageInfo, ImageRefused

_PATH: Final = re.compile(r"(?:([\w.-]{1,64})/)?([\w.-]{1,128})", re.ASCII)
_OWN_PATH: Final = re.compile(r"plasma-.*/.*|.*-[0-9a-f]{8}\..*[0-9a-f]{16}")
"""This also matches the images of other pools and clusters in the same Ceph pool."""
_EXCLUSIVE_LOCK, _JOURNALING = 4, 64
_SECTOR_BYTES: Final = 512


def inspect_image(ceph: Ceph, path: str) -> Answer:
    """Check that the image ``[NAMESPACE/]NAME`` can be adopted, and describe it. This changes nothing."""
    hint = f"write NAME or NAMESPACE/NAME, without the name of the Ceph pool {ceph.config.ceph_pool}"
    if (match := _PATH.fullmatch(path)) is None:
        raise ImageRefused(f"{path!r} is not a valid name of an RBD image", hint=hint)
    if _OWN_PATH.fullmatch(path):
        raise ImageRefused(f"the RBD image {path} already belongs to PlasmaCloud")
    with ignoring(errno.ENOENT), open_image(ceph, match[2], match[1] or "", read_only=True) as image:
        entry = _check(ceph, image)
        reference = AdoptedImage(entry.id, entry.namespace, entry.name)
        return Answer(images=(ImageInfo(name=str(reference), format="raw", file_bytes=entry.size_bytes),))
    raise ImageRefused(f"there is no RBD image {path}", hint=hint)


def adopt_image(ceph: Ceph, source: AdoptedImage, label: str) -> RbdImage:
    """Claim an image for the volume ``label``, and return its entry. This may be interrupted and repeated."""
    namespace, name = source.namespace, image_name(label, hashlib.sha256(f"{label} {source}".encode()).hexdigest()[:16])
    current = name_of_image(ceph, source.id, namespace)
    if current == source.name:
        with open_image(ceph, source.name, namespace, read_only=True) as image:
            _check(ceph, image)
        _remove_alias(ceph, source, name)
        rename_image(ceph, source.name, name, namespace)
        current = name_of_image(ceph, source.id, namespace)
    if current != name:
        raise CephError(errno.ESTALE, f"adopt the RBD image {source.name}", "it was renamed, deleted or adopted")
    _remove_alias(ceph, source, source.name)
    with open_image(ceph, name, namespace, read_only=True) as image:
        return _check(ceph, image)  # A client may have opened it just before the rename.


def _remove_alias(ceph: Ceph, source: AdoptedImage, name: str) -> None:
    """Remove the second name under which an interrupted rename has left the image accessible."""
    with ignoring(errno.ENOENT), open_image(ceph, name, source.namespace, read_only=True) as image:
        if image.describe().id == source.id:
            ceph.remove(f"rbd_id.{name}", source.namespace)


def _check(ceph: Ceph, image: Image) -> RbdImage:
    """Return the image's entry unless something prevents its adoption. Foreign clients are never blocklisted."""
    entry, features = image.describe(), image.features()
    spec = "/".join(filter(None, (ceph.config.ceph_pool, entry.namespace, entry.name)))
    clients = ", ".join(sorted(image.watchers()))
    lockers = ceph.lockers(entry.namespace, entry.header, "rbd_lock")
    for applies, problem, hint in (
        (clients, f"is in use by {clients}", "shut its VM down, and unmap it"),
        (lockers, "is locked", f"make sure that its VM is down, and see `rbd lock ls {spec}`"),
        (image.group(), "belongs to an RBD group", "remove it with `rbd group image remove`"),
        (image.snapshots(), "has snapshots", f"delete them, or adopt a copy from `rbd cp {spec} COPY`"),
        (image.parent(), "is a linked clone", f"run `rbd flatten {spec}`"),
        (features & _JOURNALING, "has a journal", f"run `rbd feature disable {spec} journaling`"),
        (not features & _EXCLUSIVE_LOCK, "lacks a feature", f"run `rbd feature enable {spec} exclusive-lock`"),
        (not entry.size_bytes or entry.size_bytes % _SECTOR_BYTES, "has an unusable size", "grow it to a whole MiB"),
    ):
        if applies:
            raise ImageRefused(f"the RBD image {spec} {problem}, so it cannot be adopted", hint=hint)
    return entry
