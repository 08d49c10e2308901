"""The controller of the VM plane in a process of its own, so that `vm` can read its CPU time from the kernel."""

import asyncio
import cProfile
import pstats
import signal
import sys

from plasmacloud.client import Client
from plasmacloud.vmc.controller.task import run_controller

PROFILE_LINES = 30


async def control(endpoints: list[str]) -> None:
    """Until SIGTERM."""
    async with Client(endpoints) as client:
        controlling = asyncio.create_task(run_controller(client, "bench"))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, controlling.cancel)
        await asyncio.wait([controlling])


if __name__ == "__main__":
    endpoints, profile_to = sys.argv[1].split(","), sys.argv[2]
    profile = cProfile.Profile()
    if profile_to:
        profile.enable()
    asyncio.run(control(endpoints))
    if profile_to:
        profile.disable()
        with open(profile_to, "w") as file:
            pstats.Stats(profile, stream=file).sort_stats("tottime").print_stats(PROFILE_LINES)
