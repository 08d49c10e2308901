"""A plan lists the steps of one run. It is drawn from a seed, and can be stored, edited and reduced.

Each seed uses only some kinds of step ("swarm testing", Groce et al., 2012), because one kind often suppresses the
states that another needs. Most seeds also favour a few kinds, so that these meet again and again.
"""

import random
from collections.abc import Mapping
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.sim.case import read_case_as
from plasmacloud.sim.cloud.backups import BackupCloud
from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.disks import DiskCloud
from plasmacloud.sim.cloud.drives import DriveCloud
from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.cloud.hosts.network import NetworkCloud
from plasmacloud.sim.cloud.hosts.sites import SiteCloud
from plasmacloud.sim.cloud.hosts.ups import UpsCloud
from plasmacloud.sim.cloud.restores import RestoreCloud

PROFILES: Mapping[str, type[Cloud]] = {
    "disks": DiskCloud,
    "drives": DriveCloud,
    "backups": BackupCloud,
    "restores": RestoreCloud,
    "hosts": HostCloud,
    "network": NetworkCloud,
    "sites": SiteCloud,
    "ups": UpsCloud,
}


class Step(msgspec.Struct, frozen=True, array_like=True):
    """One step, after a pause. It has a seed of its own, so that it makes the same choices in a reduced plan."""

    kind: str
    pause_s: float = 0.0
    seed: int = 0


class Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One run. ``seed`` decides the size of the cloud, all delays and the order of threads. ``about`` is a comment."""

    profile: str
    seed: int
    steps: tuple[Step, ...]
    about: str = ""

    def encode(self) -> bytes:
        """Return JSON with one step on each line."""
        return msgspec.json.encode(self).replace(b'["', b'\n  ["').replace(b',"about"', b',\n"about"') + b"\n"


def profile_named(name: str) -> type[Cloud]:
    if name not in PROFILES:
        raise ConfigError(f"there is no profile {name!r}", hint=f"choose from {', '.join(PROFILES)}")
    return PROFILES[name]


def plan_of_seed(profile: str, seed: int) -> Plan:
    cloud, rng = profile_named(profile), random.Random(f"plan {seed}")
    kinds = rng.sample(list(cloud.steps), rng.randint(2, len(cloud.steps)))
    weights = {kind: cloud.steps[kind][0] for kind in kinds}
    favoured = rng.choices(list(cloud.steps), [it[0] for it in cloud.steps.values()], k=rng.choice((0, 2, 3, 4)))
    favoured, total = [*favoured, *cloud.essential], sum(weights.values())
    for kind in favoured:
        weights[kind] = weights.get(kind, 0.0) + 2 * total / max(3, len(favoured))
    chosen = rng.choices(list(weights), list(weights.values()), k=rng.randint(*cloud.step_counts))
    steps = (Step(kind, round(rng.random() * rng.choice(cloud.pauses_s), 4), rng.getrandbits(24)) for kind in chosen)
    return Plan(profile, seed, tuple(steps))


def read_plan(path: Path) -> Plan:
    """Read a case file. Raises `ConfigError`."""
    plan = read_case_as(path, Plan)
    kinds = profile_named(plan.profile).steps
    if unknown := next((step for step in plan.steps if step.kind not in kinds), None):
        raise ConfigError(f"{path} has the unknown step {unknown.kind!r}", hint=f"choose from {', '.join(kinds)}")
    return plan
