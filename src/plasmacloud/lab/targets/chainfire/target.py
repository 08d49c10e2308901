"""The ChainFire target, started with the same commands that an operator uses."""

import importlib.util
import shlex
import sys
from collections.abc import Mapping, Sequence

import msgspec

from plasmacloud import __version__
from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import Traits
from plasmacloud.lab.engine.target import NodeSpec, Target

PROGRAM = (sys.executable, "-m", "plasmacloud")
TOKEN = "plasma-lab"


class _Recovery(msgspec.Struct):
    """The part of the JSON output of `plasma chainfire recover` that the lab uses."""

    commands: list[str]


class ChainFire(Target):
    """ChainFire with its default timers."""

    name = "chainfire"
    describe = "ChainFire, default timers (election timeout 300 ms)"
    joins_by_itself = True
    promotes_by_itself = True

    def __init__(self, *settings: str, program: Sequence[str] = PROGRAM) -> None:
        """``settings`` are extra flags for every node. ``program`` is the command line that runs `plasma`."""
        self._settings = settings
        self._program = program

    def thresholds(self, scenario: str) -> Mapping[str, float]:
        return {"cleanup_max_ms": 25_000} if scenario == "cluster-join" else {}

    def with_learner_deadline(self, deadline_s: float) -> Target:
        deadline = f"{deadline_s * 1000:.0f}ms"
        return ChainFire(*self._settings, "--learner-deadline", deadline, program=self._program)

    def released_as(self, program: Sequence[str]) -> Target:
        return ChainFire(*self._settings, program=program)

    def missing(self) -> str | None:
        if importlib.util.find_spec("plasmacloud.cli.chainfire.serve") is None:
            return "this build has no `plasma chainfire serve`"
        return None

    def version(self) -> str:
        return f"plasmacloud {__version__}"

    def traits(self) -> Traits:
        return Traits(term_lags=False, graceful_statuses=(0,), election_timeout_ms=300)

    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        members = ",".join(f"{other.name}={other.peer}" for other in cluster)
        return [*self._serve(node), "--initial-cluster", members, "--cluster-token", TOKEN]

    def bootstrap_argv(self, node: NodeSpec) -> list[str]:
        return [*self._serve(node), "--bootstrap"]

    def join_argv(self, node: NodeSpec, members: Mapping[str, str], seeds: Sequence[NodeSpec]) -> list[str]:
        return [*self._serve(node), *(word for seed in seeds for word in ("--join", str(seed.client)))]

    def recovery_command(self, node: NodeSpec) -> list[str]:
        return [
            *PROGRAM,
            "chainfire",
            "recover",
            "--data-dir",
            str(node.data_dir),
            "--listen-client",
            str(node.client),
            "--yes",
            "-o",
            "json",
        ]

    def recovered_argv(self, node: NodeSpec, told: str) -> list[str]:
        """Return the first command that `plasma chainfire recover` tells the operator to run."""
        try:
            answer = msgspec.json.decode(told[told.index("{") : told.rindex("}") + 1], type=_Recovery)
            program, *words = shlex.split(answer.commands[0])
        except (ValueError, IndexError) as error:
            raise ConfigError(f"`plasma chainfire recover` printed no restart command: {told!r}") from error
        if program != "plasma":
            raise ConfigError(f"`plasma chainfire recover` printed a command for {program!r} instead of plasma")
        return [*PROGRAM, *words]

    def _serve(self, node: NodeSpec) -> list[str]:
        return [
            *self._program,
            "chainfire",
            "serve",
            "--name",
            node.name,
            "--data-dir",
            str(node.data_dir),
            "--listen-client",
            str(node.client),
            "--listen-peer",
            str(node.peer),
            *(() if is_loopback(node.client.host) else ("--insecure",)),  # in an isolated network namespace
            *self._settings,
        ]
