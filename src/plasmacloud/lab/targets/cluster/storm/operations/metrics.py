"""Splits and merges of the regions that receive the storm's metric samples. The audits read the samples back."""

from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm


@operation()
async def split_regions(storm: Storm, step: Step) -> None:
    await _set_regions(storm, step.pick(2, 3, 4))


@operation()
async def merge_regions(storm: Storm, step: Step) -> None:
    await _set_regions(storm, 1)


async def _set_regions(storm: Storm, count: int) -> None:
    """Begin the change without waiting for it, so that the next faults meet it halfway."""
    if not storm.deployment.with_role("metrics"):
        raise NotApplicable("the machines store no metrics")
    status, _ = await storm.plasma("flaredb", "tenant", "set", "default", "--regions", str(count))
    if status:
        raise NotApplicable("the store has not confirmed the change")
