"""The options of a lab run, before they are resolved against what this machine can run."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from plasmacloud.lab.engine.plan import Preset


class RunRequest(msgspec.Struct, frozen=True):
    """A run as the user requested it. None, or empty ``scenarios`` or ``targets``, selects the default."""

    scenarios: tuple[str, ...]
    targets: tuple[str, ...]
    preset: Preset
    trials: int | None
    seed: int
    nodes: int
    clients: int | None
    rate_per_s: int | None
    op_timeout_ms: int | None
    thresholds: Mapping[str, float]
    """Threshold overrides, keyed by ``SCENARIO.NAME``."""
    port_base: int | None = None
    """The first port for suites that otherwise use fixed ports."""
    postgres: Path | None = None
    """The PostgreSQL bin directory."""
    network: str | None = None
    """The network partition mechanism. None selects the best available one."""
    only: tuple[str, ...] = ()
    """For suites that consist of scenarios, the subset to run."""
    released: Path | None = None
    """The release to upgrade from, as an executable or a source directory."""
    minutes: float | None = None
    """The approximate duration of a storm. None runs one round per trial."""
    store: str = "chainfire"
    """The target to use as the cluster store in VM suites."""

    @property
    def only_names(self) -> list[str]:
        """The names in ``only``, each of whose values may be a comma-separated list."""
        return [name for names in self.only for name in names.split(",")]
