"""Faults that kill or freeze single processes."""

import contextlib
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from plasmacloud.base.process_tree import send
from plasmacloud.lab.faults import machine_processes
from plasmacloud.lab.faults.machine_processes import AGENT, GUEST, KEEPER, POOL
from plasmacloud.lab.targets.cluster.storm.faults.repetition import repeating
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

_FIRMWARE: Final = "firmware.state_process"
_KEEPER_CRASHES: Final = 3
_PROOF_S: Final = 0.2
"""A process that another fault blocks in the kernel reacts late, and waiting for it would lengthen this fault."""


def _victims(storm: Storm, step: Step, machine: str, commands: Sequence[str]) -> tuple[str, list[int]]:
    running = [(words.strip(), pids) for words in commands if (pids := storm.deployment.processes(machine, words))]
    if not running:
        raise NotApplicable("no such process is running")
    return step.pick(*running, digit=1)


@asynccontextmanager
async def kill(commands: Sequence[str], storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Kill a process, and keep the supervisor from starting it again. The fault lasts until the role is back."""
    server, (name, pids) = storm.deployment.servers[machine], _victims(storm, step, machine, commands)
    # QEMU treats SIGTERM as a request to power off, after which a VM rightly stays off.
    number = signal.SIGKILL if name == GUEST else step.pick(signal.SIGKILL, signal.SIGTERM)
    server.prevent_restarts()
    if number is signal.SIGKILL:
        yield f"`{name}`: {(await machine_processes.kill(pids, _PROOF_S)).text}"
    else:
        send(number, pids)
        yield f"{number.name} was sent to {len(pids)} processes of `{name}`"
    server.allow_restarts()

    async def problem() -> str:
        return "".join(server.problems())

    async def still_stopping() -> str:  # A keeper first drains its host.
        running = {pid for words in commands for pid in storm.deployment.processes(machine, words)}
        return "" if running.isdisjoint(pids) else f"`{name}` is still stopping"

    await storm.persisting(still_stopping)
    await storm.persisting(problem, 10)


@asynccontextmanager
async def kill_everywhere(command: str, storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Kill one role on all machines, as a bug that they share would."""
    async with contextlib.AsyncExitStack() as kills:
        names = [name for name in storm.deployment.names if storm.deployment.processes(name, command)]
        proofs = [f"{await kills.enter_async_context(kill([command], storm, step, it))} on {it}" for it in names]
        yield "; ".join(proofs)
        for name in names:
            storm.deployment.servers[name].allow_restarts()


@asynccontextmanager
async def kill_supervisor(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    server = storm.deployment.servers[machine]
    server.kill()
    yield f"the supervisor ended with status {server.process.returncode}"
    server.start()


@asynccontextmanager
async def freeze(commands: Sequence[str], storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    name, pids = _victims(storm, step, machine, commands)
    # The keeper writes the console logs.
    with storm.consoles.following_replicas() if KEEPER in commands else contextlib.nullcontext():
        yield f"`{name}`: {(await machine_processes.freeze(pids, _PROOF_S)).text}"
    machine_processes.thaw([pid for pid in storm.deployment.processes(machine, name) if pid in pids])


def _storage_workers(storm: Storm, machine: str) -> list[int]:
    """Return a machine's storage workers. They have the command line of their server, but a name of their own."""
    workers = []
    for pid in storm.deployment.processes(machine, POOL):
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text().strip() == "plasma-worker":
                workers.append(pid)
    return sorted(workers)


@asynccontextmanager
async def signal_worker(number: signal.Signals, storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Kill or freeze one worker of a storage server, while the server keeps its lease."""
    if not (workers := _storage_workers(storm, machine)):
        raise NotApplicable("no storage worker is running")
    victim = step.pick(*workers)
    send(number, [victim])
    yield f"{number.name} was sent to one of {len(workers)} storage workers"
    send(signal.SIGCONT, {victim}.intersection(_storage_workers(storm, machine)))


def kill_all(storm: Storm, machine: str, command: str) -> int:
    """Send SIGKILL to a machine's processes with these words in their command line, and return their number."""
    pids = storm.deployment.processes(machine, command)
    send(signal.SIGKILL, pids)
    return len(pids)


@asynccontextmanager
async def break_agent(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    async def kill_agent() -> None:
        kill_all(storm, machine, AGENT)

    if not kill_all(storm, machine, AGENT):
        raise NotApplicable("no agent is running")
    async with repeating(kill_agent, 0.15):
        yield "the agent was killed, and so is each new one while it starts"


@asynccontextmanager
async def crash_keeper_repeatedly(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    killed: set[str] = set()

    async def kill_new_keeper() -> str:
        lease = (await storm.api.records("alive")).get(machine)
        if lease is None or lease["incarnation"] in killed or not kill_all(storm, machine, KEEPER):
            return f"no keeper has registered after {len(killed)} were killed"
        killed.add(lease["incarnation"])
        return ""

    for _ in range(_KEEPER_CRASHES):
        if problem := await storm.persisting(kill_new_keeper):
            raise NotApplicable(problem)
    yield f"{len(killed)} keepers were killed, each after it had registered"


@asynccontextmanager
async def kill_firmware(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Kill the processes that store UEFI variables and TPM state. Only a restart of their guests repairs that."""
    if not (count := kill_all(storm, machine, _FIRMWARE)):
        raise NotApplicable("no guest on this machine has UEFI or a TPM")
    yield f"SIGKILL was sent to {count} processes that store UEFI variables and TPM state"
    kill_all(storm, machine, "-tpmdev")
