"""`plasma lock`: run a command while holding a cluster-wide lock."""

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
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import printable
from plasmacloud.cli.common.settings import Settings, cluster_command, duration_option
from plasmacloud.cli.kv.formatting import KEY

if TYPE_CHECKING:
    from plasmacloud.client import Client, Turn
    from plasmacloud.client.lock import Lock
    from plasmacloud.client.locked_command import LockedCommand

NOT_FOUND: Final = 127
"""The exit code that shells use for "command not found"."""
NOT_STARTED: Final = 126
_PASSED_ON: Final = (
    signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip
_SILENT_S: Final = 1.0


class LockLost(PlasmaError):
    """The lock was lost, so the command was stopped."""

    exit_code = ExitCode.OUTCOME_UNKNOWN


class WrapperCommand(click.Command):
    """A click command whose trailing arguments are another command line, even without a ``--`` before it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert ``--`` before the second positional argument."""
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
    cls=WrapperCommand,
    epilog=examples(
        "plasma lock nightly-backup -- ./backup.sh --all",
        "plasma lock nightly-backup --no-wait -- ./backup.sh        # exit code 1 if it runs elsewhere",
        "plasma lock deploy --within 5m --ttl 30s -- sh -c 'echo $PLASMA_LOCK_TOKEN && make deploy'",
    ),
)
@click.argument("name", type=KEY)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@duration_option("--ttl", default="10s", help="If this machine fails, the lock is released after this long.")
@duration_option("--within", "wait_s", help="Maximum time to wait for the lock. [default: no limit].")
@option("--no-wait", is_flag=True, help="Do not wait for the lock at all.")
@partial(cluster_command, own_timeout=True)
def lock(
    settings: Settings, name: bytes, command: tuple[str, ...], ttl: float, wait_s: float | None, no_wait: bool
) -> int:
    """Run COMMAND while holding the cluster-wide lock NAME.

    Waiters get the lock in order of arrival, and it is released when COMMAND exits. Signals are forwarded to COMMAND,
    and its exit code is returned. If the lock is not acquired, COMMAND does not run and the exit code is 1. `etcdctl
    lock NAME` takes the same lock.

    COMMAND never outlives the lock. If the store is unreachable, COMMAND and its child processes get SIGTERM a third of
    --ttl before another client can acquire the lock, and are killed when that time is up. The same happens at once if
    the lock is deleted. The exit code is then 4.

    PLASMA_LOCK_TOKEN is a fencing token: it increases from one holder to the next, and equals the create revision of
    the key PLASMA_LOCK_KEY for as long as the lock is held.
    """
    if no_wait and wait_s is not None:
        raise click.UsageError("--no-wait and --within are mutually exclusive")
    if not name:
        raise click.UsageError("NAME must not be empty")
    if shutil.which(command[0]) is None:
        errors.say(f"error: command {command[0]!r} not found", color="red")
        return NOT_FOUND
    return settings.run(lambda client: _Holder(client, name, command, math.ceil(ttl), 0 if no_wait else wait_s).run())


class _Holder:
    """One run of `plasma lock`: it waits for the lock and runs the command."""

    def __init__(
        self, client: "Client", name: bytes, command: tuple[str, ...], ttl_s: int, wait_s: float | None
    ) -> None:
        value = f"{socket.gethostname()}, process {os.getpid()}"
        self._lock: Lock = client.lock(name, ttl_s=ttl_s, value=value, timeout=wait_s)
        self._value = os.fsencode(value)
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
            if signal.getsignal(signum) is not signal.SIG_IGN:  # keep what nohup or a shell has set to be ignored
                loop.add_signal_handler(signum, self._on_signal, signum, task)
        saying = loop.create_task(self._report_holder())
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

    async def _report_holder(self) -> None:
        """Print who holds the lock if it is not acquired quickly."""
        from plasmacloud.client import ClientError

        await asyncio.sleep(_SILENT_S)
        with contextlib.suppress(ClientError):
            holder = await self._lock.holder()
            if holder is not None and holder.value != self._value:  # A slow store also delays a free lock.
                by = printable(holder.value) or f"lease {holder.lease:x}"
                errors.say(f"waiting for the lock {self._name!r}, held by {by}")

    async def _run_command(self, held: "Turn") -> int:
        from plasmacloud.client.locked_command import LockedCommand

        key = os.fsdecode(held.key)
        variables = {
            "PLASMA_LOCK_KEY": key,
            "PLASMA_LOCK_TOKEN": str(held.token),
            "ETCD_LOCK_KEY": key,  # the names that etcdctl uses
            "ETCD_LOCK_REV": str(held.token),
        }
        self._command = LockedCommand(self._argv, variables)
        try:
            status = await self._command.run(held, self._ttl_s)
        except OSError as error:
            errors.say(f"error: cannot start {self._argv[0]!r}: {error.strerror}", color="red")
            return NOT_STARTED
        if status is None:
            why = held.lost_because or "the store did not renew it in time"
            raise LockLost(
                f"the command was stopped, because the lock {self._name!r} was lost: {why}",
                hint="check how far the command got before you run it again",
            )
        return status
