"""Runs a VM's network client on the client machine, where it reaches the VM through `plasma vm forward`."""

import sys
from pathlib import Path

from plasmacloud.base.process import ManagedProcess
from plasmacloud.guests.linux.recipes import SERVICE_PORT
from plasmacloud.lab.engine.recorder import LOGS
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.hosts import Hosts
from plasmacloud.lab.targets.vmc.linux.reference import client_program
from plasmacloud.lab.targets.vmc.linux.reference.observations import replies_file


class NetworkClient:
    """The client and its port forwarding. They are started once, and must find the VM again by themselves."""

    def __init__(self, hosts: Hosts, vm: str, local_port: int, evidence: Path, interval_s: float) -> None:
        self._replies = evidence.absolute() / replies_file(vm)
        forward, environment = hosts.command(names.CLIENT, "vm", "forward", vm, f"{local_port}:{SERVICE_PORT}")
        arguments = map(str, (local_port, self._replies, interval_s))
        program = [sys.executable, "-I", "-S", client_program.__file__, *arguments]
        commands = {"forward": forward, "requests": [*hosts.machines.inside(names.CLIENT), *program]}
        self._processes = [
            ManagedProcess(
                f"{name} of {vm}", argv, log_path=evidence / LOGS / f"client-{name}-{vm}.log", env=environment
            )
            for name, argv in commands.items()
        ]

    def start(self) -> None:
        self._replies.touch()
        for process in self._processes:
            process.start()

    def progress(self) -> int:
        """Return a number that grows with every reply."""
        return self._replies.stat().st_size

    def check_running(self) -> None:
        """Raise `WaitTimeout` if a process has exited, because no reply can then arrive, whatever the VM does."""
        for process in self._processes:
            if not process.running:
                raise WaitTimeout(
                    f"the client process '{process.name}' exited with status {process.returncode}",
                    hint=f"see {process.log_path}",
                )

    def kill(self) -> None:
        for process in self._processes:
            process.kill()
