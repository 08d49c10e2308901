"""An auxiliary server of `plasma up`, such as the console. It runs directly on this machine, where users reach it."""

import sys
from collections.abc import Sequence
from pathlib import Path

from plasmacloud.base.address import parse_address
from plasmacloud.base.process import ManagedProcess
from plasmacloud.cluster.supervisor.readiness import listens
from plasmacloud.local_cluster.reporter import Reporter
from plasmacloud.local_cluster.supervised_process import SupervisedProcess


class ServerProcess(SupervisedProcess):
    """A `plasma NAME serve` process. ``address`` is its ``host:port``, and ``store`` holds the store's flags."""

    optional = True

    def __init__(
        self,
        name: str,
        address: str,
        store: Sequence[str],
        logs: Path,
        reporter: Reporter,
        *,
        flags: Sequence[str] = (),
        label: str = "",
    ) -> None:
        self.service, label = name, label or name
        self.url = f"http://{address}"
        self._port_problem = listens(parse_address(address))
        argv = [sys.executable, "-m", "plasmacloud", *store, name, "serve", "--listen", address, *flags]
        super().__init__(label, ManagedProcess(label, argv, log_path=logs / f"{label}.log"), reporter)

    async def probe(self) -> bool:
        return not await self._port_problem()
