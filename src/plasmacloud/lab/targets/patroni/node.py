"""One node: Patroni and its PostgreSQL, in their own PID namespace so that they can be killed together."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.lab.targets.patroni.programs import Patroni
from plasmacloud.postgres import Binaries
from plasmacloud.sandbox.disks.power_cuts import PowerCuts
from plasmacloud.sandbox.network.pid_namespace import own_processes

SCOPE = "lab"
HOST = "127.0.0.1"
TTL_S, LOOP_WAIT_S, RETRY_TIMEOUT_S = 20, 1, 3
"""The shortest timers that Patroni accepts."""


class NodePlan(msgspec.Struct, frozen=True):
    """The settings of a node. ``password`` is the same for all nodes."""

    name: str
    port: int
    api_port: int
    directory: Path
    password: str


def configuration(plan: NodePlan, binaries: Binaries, store: Sequence[str]) -> dict[str, object]:
    """Return the node's Patroni configuration. It uses only documented settings, none specific to the store."""
    users = {role: {"username": role, "password": plan.password} for role in ("superuser", "replication", "rewind")}
    parameters = {
        "unix_socket_directories": "",
        "dynamic_shared_memory_type": "mmap",
        "shared_buffers": "32MB",
        "max_connections": 60,
        "log_line_prefix": "%m [%p] %q%a ",
        "log_min_error_statement": "panic",  # clients constantly try to write to replicas
        "timezone": "UTC",
        "log_timezone": "UTC",
    }
    return {
        "scope": SCOPE,
        "name": plan.name,
        "restapi": {"listen": f"{HOST}:{plan.api_port}", "connect_address": f"{HOST}:{plan.api_port}"},
        "etcd3": {"hosts": list(store)},
        "bootstrap": {
            "dcs": {
                "ttl": TTL_S,
                "loop_wait": LOOP_WAIT_S,
                "retry_timeout": RETRY_TIMEOUT_S,
                "primary_start_timeout": 0,
                "maximum_lag_on_failover": 2**20,
                "postgresql": {"use_pg_rewind": True, "use_slots": True},
            },
            "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "data-checksums"],
        },
        "postgresql": {
            "listen": f"{HOST}:{plan.port}",
            "connect_address": f"{HOST}:{plan.port}",
            "data_dir": str(plan.directory / "data"),
            "bin_dir": str(binaries.directory),
            "pgpass": str(plan.directory / "pgpass"),
            "authentication": users,
            "parameters": parameters,
            "pg_hba": [f"host {what} all {HOST}/32 scram-sha-256" for what in ("all", "replication")],
            "remove_data_directory_on_rewind_failure": True,
            "remove_data_directory_on_diverged_timelines": True,
        },
    }


class PatroniNode:
    """One Patroni node. No process runs until `start` is called."""

    def __init__(
        self,
        plan: NodePlan,
        patroni: Patroni,
        binaries: Binaries,
        store: Sequence[str],
        log_path: Path,
        power_cuts: PowerCuts,
    ) -> None:
        self.plan = plan
        self.name = plan.name
        self.starts = 0
        self.file = plan.directory / "patroni.yml"
        plan.directory.mkdir(parents=True, mode=0o700)
        self.file.touch(mode=0o600)
        self.file.write_text(json.dumps(configuration(plan, binaries, store), indent=2))  # JSON is valid YAML
        kept = {key: value for key, value in os.environ.items() if not key.startswith(("PG", "PATRONI_"))}
        self.environment = {**kept, "LC_ALL": "C"}
        self.process = ManagedProcess(
            plan.name,
            [*power_cuts.inside(plan.name, plan.directory), *own_processes(), patroni.daemon, str(self.file)],
            log_path=log_path,
            env=self.environment,
            cwd=plan.directory,
            pass_fds=power_cuts.pass_fds,
        )

    @property
    def url(self) -> str:
        """The database URL, without the password."""
        return f"postgres://superuser@{HOST}:{self.plan.port}/postgres"

    def start(self) -> int:
        """Start Patroni as after a reboot, and return its PID."""
        # The PID in this file is from the previous boot, and may now belong to another process.
        (self.plan.directory / "data" / "postmaster.pid").unlink(missing_ok=True)
        self.process.start()
        self.starts += 1
        return self.process.pid
