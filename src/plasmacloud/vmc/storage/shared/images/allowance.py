"""Checks a new image against the disk quota of its project."""

from typing import Final, NamedTuple

import msgspec

from plasmacloud.client import Client, Txn
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.identity.project_limits import ProjectLimits, claim, keys_of, limits_in
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.model import quotas
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.quotas import ProjectUsage
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused

MAX_IMAGES: Final = 1000
"""Every host mirrors the names of all images, and the disk quota alone would allow millions of tiny ones."""


class ImageAllowance(NamedTuple):
    """What a project has left for one image. ``txn`` must accompany the write of the image's catalog entry."""

    project: str
    limits: ProjectLimits
    txn: Txn
    usage: ProjectUsage = ProjectUsage()
    replaced_bytes: int = 0
    has_too_many: bool = False

    def check(self, size_bytes: int) -> None:
        """Raise `ImageRefused` if a file of this size would exceed the quota."""
        if size_bytes and self.has_too_many:
            raise ImageRefused(
                f"the project {self.project} can have at most {MAX_IMAGES} images", hint="delete one first"
            )
        if self.limits.disk_bytes is not None:
            disk_bytes = self.usage.disk_bytes - self.replaced_bytes + size_bytes
            after = msgspec.structs.replace(self.usage, disk_bytes=disk_bytes)
            for refusal in quotas.quota_refusals(self.project, self.limits, self.usage, after):
                raise ImageRefused(refusal.problem, hint=refusal.hint)


async def read_allowance(client: Client, key: str) -> ImageAllowance:
    """Read the allowance for the image with this catalog key. Raises `ProjectError` and `ClientError`."""
    project = project_of(key.rpartition("/")[2])
    view = await read_prefixes(client, *keys_of(project))
    if (limits := limits_in(view, project)).disk_bytes is None:
        return ImageAllowance(project, limits, claim(view, project, exclusive=False))
    view = await read_prefixes(client, *keys_of(project), *quotas.PREFIXES)
    usage = quotas.usage_of(project, InventoryReader().read(view), replica_status_in(view).copies, view)
    sizes = quotas.image_bytes_of(view, project)
    has_too_many = not sizes.get(key) and sum(map(bool, sizes.values())) >= MAX_IMAGES
    return ImageAllowance(
        project, limits_in(view, project), claim(view, project, exclusive=True), usage, sizes.get(key, 0), has_too_many
    )
