"""`plasma lock`: run a command while nobody else does."""

import asyncio
import contextlib
import math
import os
import shutil
import signal
import socket
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import printable
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.cli.kv.formatting import KEY

if TYPE_CHECKING:
    from plasmacloud.cli.kv.locked_command import LockedCommand
    from plasmacloud.client import Client, Turn
    from plasmacloud.client.lock import Lock

NOT_FOUND: Final = 127
"""As shells say it."""
NOT_STARTED: Final = 126
_PASSED_ON: Final = (
    signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip
_SILENT_S: Final = 1.0


class LockLost(PlasmaError):
    """The command had to be stopped."""

    exit_code = ExitCode.OUTCOME_UNKNOWN


class CommandBehind(click.Command):
    """Takes another command as its last arguments, whose options are its own: also where no ``--`` says so."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Put the ``--`` in front of the second argument."""
        flags = {name for option in self.get_params(ctx) if getattr(option, "is_flag", False) for name in option.opts}
        seen, at = 0, 0
        while at < len(args) and args[at] != "--":
            if args[at].startswith("-") and args[at] != "-":
                at += 1 if "=" in args[at] or args[at] in flags else 2
                continue
            seen += 1
            if seen == 2:
                args = [*args[:at], "--", *args[at:]]
                break
            at += 1
        return super().parse_args(ctx, args)


@click.command(
    cls=CommandBehind,
    epilog=examples(
        "plasma lock nightly-backup -- ./backup.sh --all",
        "plasma lock nightly-backup --no-wait -- ./backup.sh        # exit code 1 if it runs elsewhere",
        "plasma lock deploy --timeout 5m --ttl 30s -- sh -c 'echo $PLASMA_LOCK_TOKEN && make deploy'",
    ),
)
@click.argument("name", type=KEY)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--ttl",
    type=Duration(),
    default="10s",
    show_default=True,
    metavar="TIME",
    help="When this machine dies, others get the lock after so long.",
)
@click.option("--timeout", "wait_s", type=Duration(), metavar="TIME", help="Wait so long for the lock; else for ever.")
@click.option("--no-wait", is_flag=True, help="Do not wait for the lock at all.")
@partial(cluster_command, own_timeout=True)
def lock(
    settings: Settings, name: bytes, command: tuple[str, ...], ttl: float, wait_s: float | None, no_wait: bool
) -> int:
    """Run COMMAND while holding the lock NAME: on all machines of a cluster, one at a time.

    Waits for its turn, first come, first served, and gives the lock back when COMMAND ends. Exit code and signals are
    COMMAND's. Without the lock it is 1, and COMMAND has not run. `etcdctl lock NAME` takes the same lock.

    COMMAND does not outlive the lock. When the store cannot be reached, it and all that it has started get SIGTERM, a
    third of --ttl before others can have the lock; what is left then is killed. The same happens at once when somebody
    deletes the lock. The exit code is 4.

    For writes that must not come late, PLASMA_LOCK_TOKEN grows from one holder to the next, and is the create revision
    of the key PLASMA_LOCK_KEY for as long as the lock is held.
    """
    if no_wait and wait_s is not None:
        raise click.UsageError("--no-wait and --timeout exclude each other")
    if not name:
        raise click.UsageError("a lock has a name")
    if shutil.which(command[0]) is None:
        errors.say(f"error: there is no program {command[0]!r}", color="red")
        return NOT_FOUND
    return settings.run(lambda client: _Holder(client, name, command, math.ceil(ttl), 0 if no_wait else wait_s).run())


class _Holder:
    """Waits for the lock, and runs the command."""

    def __init__(
        self, client: "Client", name: bytes, command: tuple[str, ...], ttl_s: int, wait_s: float | None
    ) -> None:
        value = f"{socket.gethostname()}, process {os.getpid()}"
        self._lock: Lock = client.lock(name, ttl_s=ttl_s, value=value, timeout=wait_s)
        self._name = printable(name)
        self._argv = command
        self._ttl_s = ttl_s
        self._command: LockedCommand | None = None
        self._ended_by = 0

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        assert task is not None
        for signum in _PASSED_ON:
            if signal.getsignal(signum) is not signal.SIG_IGN:  # as nohup and shells leave them for background jobs
                loop.add_signal_handler(signum, self._on_signal, signum, task)
        saying = loop.create_task(self._say_who_has_it())
        try:
            async with self._lock as held:
                saying.cancel()
                return await self._run_command(held)
        except asyncio.CancelledError:
            if not self._ended_by:
                raise
            return 128 + self._ended_by
        finally:
            saying.cancel()

    def _on_signal(self, signum: int, task: "asyncio.Task[object]") -> None:
        if self._command is not None:
            self._command.pass_on(signum)
        elif not self._ended_by:
            self._ended_by = signum
            task.cancel()

    async def _say_who_has_it(self) -> None:
        """To whoever wonders why nothing happens."""
        from plasmacloud.client import ClientError

        await asyncio.sleep(_SILENT_S)
        with contextlib.suppress(ClientError):
            holder = await self._lock.holder()
            if holder is not None:
                by = printable(holder.value) or f"lease {holder.lease:x}"
                errors.say(f"waiting for the lock {self._name!r}, held by {by}")

    async def _run_command(self, held: "Turn") -> int:
        from plasmacloud.cli.kv.locked_command import LockedCommand

        key = os.fsdecode(held.key)
        facts = {
            "PLASMA_LOCK_KEY": key,
            "PLASMA_LOCK_TOKEN": str(held.token),
            "ETCD_LOCK_KEY": key,  # as etcdctl says it
            "ETCD_LOCK_REV": str(held.token),
        }
        self._command = LockedCommand(self._argv, facts)
        try:
            status = await self._command.run(held, self._ttl_s)
        except OSError as error:
            errors.say(f"error: cannot start {self._argv[0]!r}: {error.strerror}", color="red")
            return NOT_STARTED
        if status is None:
            why = held.lost_because or "the store did not renew it in time"
            raise LockLost(
                f"the command was stopped, because the lock {self._name!r} was lost: {why}",
                hint="look how far the command came before you run it again",
            )
        return status
