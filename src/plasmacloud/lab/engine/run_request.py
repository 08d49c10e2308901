"""What the user asked the lab for, before it is known what can run here."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from plasmacloud.lab.engine.plan import Preset


class RunRequest(msgspec.Struct, frozen=True):
    """A run as asked for. Empty ``scenarios`` or ``targets`` and None mean: the default."""

    scenarios: tuple[str, ...]
    targets: tuple[str, ...]
    preset: Preset
    trials: int | None
    seed: int
    nodes: int
    clients: int | None
    rate_per_s: int | None
    """None: the target's own."""
    op_timeout_ms: int | None
    """None: the target's own."""
    thresholds: Mapping[str, float]
    """By ``SCENARIO.NAME``."""
    port_base: int | None = None
    """For suites, whose ports are fixed otherwise."""
    postgres: Path | None = None
    """Directory of PostgreSQL's programs."""
    network: str | None = None
    """For suites that cut networks: by which mechanism; None means the best that there is."""
    only: tuple[str, ...] = ()
    """For suites that consist of scenarios: run these and no others."""
    released: Path | None = None
    """The program to upgrade from: a command, or a folder with its source."""
    minutes: float | None = None
    """For a storm: about how long it lasts; None means as many rounds as there are trials."""
    store: str = "chainfire"
    """The target that is the store under hosts of VMs."""
