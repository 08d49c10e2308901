"""Builds the image ``linux`` for the simulated machines, which cannot reach a package mirror.

They share this user's cache of images, and a storage server waits for a build that is under way.
"""

from plasmacloud.guests import linux
from plasmacloud.local_cluster.reporter import Reporter
from plasmacloud.vmc.storage.shared.images.formats import ImageError
from plasmacloud.vmc.storage.shared.images.linux_image import obtain_linux_image


async def prepare_linux_guest(reporter: Reporter) -> None:
    """Build the image unless it is cached. A failure is only reported, because the other guests work without it."""
    if linux.cached_image():
        return
    reporter.say(f"building the image {linux.IMAGE} from Debian's packages, in the background")
    try:
        await obtain_linux_image(lambda _step: None)
    except ImageError as error:
        reporter.say(f"VMs cannot use the image {linux.IMAGE} in this run: {error}", color="yellow")
    else:
        reporter.say(f"the image {linux.IMAGE} is ready")
