"""`plasma`: the root command. It knows where its subcommands live and imports only the one that is used."""

import gc
import io
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

import click
from click.core import ParameterSource

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.local_endpoints import own_cluster
from plasmacloud.cli.common.settings import make_settings, print_version, root_options

_YOUNG_OBJECTS = 50_000
"""The collector first looks when there are so many: behind the imports, which leave no garbage."""


class PlasmaGroup(LazyGroup):
    """The root: every command ends here."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, and notice when nobody reads what it printed."""
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except BrokenPipeError as error:
            raise errors.ReaderGoneError from error
        return result

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        windows_expand_args: bool = True,
        **extra: Any,
    ) -> NoReturn:
        """Parse, run, exit with one of our codes."""

        def command() -> Any:
            return super(PlasmaGroup, self).main(
                args,
                prog_name or "plasma",
                complete_var,
                standalone_mode=False,
                windows_expand_args=windows_expand_args,
                **extra,
            )

        sys.exit(errors.run(command))


@click.group(
    cls=PlasmaGroup,
    lazy={
        "up": Lazy("plasmacloud.cli.up.commands:up", "Start a three-node cluster on this machine."),
        "status": Lazy("plasmacloud.cli.status.commands:status", "Say whether any one machine may die now."),
        "top": Lazy("plasmacloud.cli.status.top:top", "Watch hosts, tasks and VMs on one screen."),
        "doctor": Lazy("plasmacloud.cli.status.doctor:doctor", "Find what will hurt tomorrow, and its cure."),
        "notify": Lazy("plasmacloud.cli.status.notify:notify", "Tell people when something is wrong."),
        "cluster": Lazy(
            "plasmacloud.cli.cluster.commands:cluster", "Make a cloud of several machines: init, join, leave."
        ),
        "server": Lazy("plasmacloud.cli.cluster.server:server", "Run everything that this machine is there for."),
        "upgrade": Lazy("plasmacloud.cli.cluster.maintenance:upgrade", "Upgrade this machine, with a way back."),
        "console": Lazy("plasmacloud.cli.status.console:console", "Serve the console for browsers."),
        "vm": Lazy("plasmacloud.cli.vm.commands:vm", "Launch virtual machines and look after them."),
        "host": Lazy(
            "plasmacloud.cli.host.commands:host",
            "Run this machine as a host of virtual machines; list and empty hosts.",
        ),
        "network": Lazy(
            "plasmacloud.cli.network.commands:network", "Make networks for VMs: routers, groups, balancers."
        ),
        "s3": Lazy("plasmacloud.cli.s3.commands:s3", "Serve objects with the API of S3: keys, buckets, disks."),
        "flaredb": Lazy("plasmacloud.cli.flaredb.commands:flaredb", "Keep metrics with the API of Prometheus."),
        "task": Lazy("plasmacloud.cli.vm.task:task", "List, watch and cancel long work on VMs and hosts."),
        "pool": Lazy("plasmacloud.cli.storage.pool:pool", "Serve the disks of virtual machines."),
        "image": Lazy("plasmacloud.cli.storage.image:image", "Bring images of virtual machines into pools."),
        "backup": Lazy(
            "plasmacloud.cli.backup.commands:backup", "Back up the store, and prove that it can be restored."
        ),
        "kv": Lazy("plasmacloud.cli.kv.commands:kv", "Read and write keys."),
        "lock": Lazy("plasmacloud.cli.kv.lock:lock", "Run a command on one machine at a time."),
        "chainfire": Lazy("plasmacloud.cli.chainfire.commands:chainfire", "Run and look after the key-value store."),
        "election": Lazy("plasmacloud.cli.ha.election:election", "Run a leader election server."),
        "ha": Lazy(
            "plasmacloud.cli.ha.commands:ha", "Look after leader election: status, failover, split brain, backup."
        ),
        "iam": Lazy("plasmacloud.cli.iam.commands:iam", "Say who may do what: users, roles and tokens."),
        "audit": Lazy("plasmacloud.cli.iam.audit:audit", "Say who has changed what, and who was refused."),
        "login": Lazy("plasmacloud.cli.iam.login:login", "Log in."),
        "logout": Lazy("plasmacloud.cli.iam.login:logout", "Log out."),
        "whoami": Lazy("plasmacloud.cli.iam.login:whoami", "Say who is logged in here."),
        "token": Lazy("plasmacloud.cli.iam.token:token", "Make and revoke API tokens."),
        "lab": Lazy("plasmacloud.cli.lab.commands:lab", "Prove high availability: break clusters and measure."),
        "pki": Lazy("plasmacloud.cli.cluster.pki:pki", "Certificates for members and clients."),
        "sim": Lazy("plasmacloud.cli.lab.sim:sim", "Run simulated clusters and look for broken promises."),
        "completion": Lazy("plasmacloud.cli.about:completion", "Print a shell completion script."),
        "version": Lazy("plasmacloud.cli.about:version", "Print the version."),
    },
    context_settings={"auto_envvar_prefix": "PLASMA", "help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=examples(
        "plasma up                                  # a cluster of three on this machine",
        "plasma kv put greeting hello",
        "plasma kv get greeting",
        "plasma chainfire status -o json",
        "plasma --endpoints 10.0.0.1:2379,10.0.0.2:2379 kv get --prefix /config/",
    ),
)
@root_options
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    allow_from_autoenv=False,
    callback=print_version,
    help="Print the version and exit.",
)
@click.pass_context
def cli(ctx: click.Context, /, **options: Any) -> None:
    """A private cloud that proves its own high availability.

    Every flag can also be an environment variable (--limit of `plasma kv get` is PLASMA_KV_GET_LIMIT) or a key of the
    configuration file (limit under [kv.get]). Data goes to standard output, messages to standard error. With -o json
    the error that ends a command is one line: {"error": {"message", "hint", "exit_code"}}.

    \b
    Exit codes:
      0  done                           4  it may or may not have been executed
      1  the answer is no               5  no endpoint answers, or no quorum
      2  wrong flags or arguments       6  configuration or data directory refused
      3  failed, changed nothing        7  storage failed
      8  a file cannot be read as what it should be
      9  done as far as possible; what is left is as it was
    """
    settings = make_settings(**options)
    if ctx.get_parameter_source("endpoints") is ParameterSource.DEFAULT and settings.tls is None:
        settings = own_cluster(settings)
    ctx.obj = settings


def main() -> NoReturn:
    """The console entry point."""
    # Names of files need not be UTF-8. They arrive as they are in a file or pipe, and escaped on a terminal.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace" if sys.stdout.isatty() else "surrogateescape")
    gc.set_threshold(_YOUNG_OBJECTS, 20, 20)
    try:
        cli.main(prog_name="plasma")
    finally:
        errors.flush_messages()
        gc.freeze()  # a process that ends needs no last look for garbage
