"""Builds the image ``linux`` for the simulated machines, which cannot reach a package mirror.

They share this user's cache of images, and a storage server waits for a build that is under way.
"""

import asyncio
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.guests import linux
from plasmacloud.local_cluster.reporter import Reporter
from plasmacloud.vmc.storage.shared.images.linux_image import obtain_linux_image

_AGAIN_S: Final = 60.0


async def prepare_linux_guest(reporter: Reporter) -> None:
    """Keep trying to build the image until it is cached. The other guests work without it."""
    if linux.cached_image():
        return
    reporter.say(f"building the image {linux.IMAGE} from Debian's packages, in the background")
    said = ""
    while True:
        try:
            await obtain_linux_image(lambda _step: None)
            break
        except (PlasmaError, OSError) as error:
            if str(error) != said:
                reporter.say(f"VMs from the image {linux.IMAGE} wait until it is built: {error}", color="yellow")
            said = str(error)
        await asyncio.sleep(_AGAIN_S)
    reporter.say(f"the image {linux.IMAGE} is ready")
