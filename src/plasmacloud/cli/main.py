"""`plasma`: the root command. It imports only the subcommand that is used."""

import gc
import io
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

import click
from click.core import ParameterSource

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.local_endpoints import default_endpoint_hint, own_cluster
from plasmacloud.cli.common.settings import make_settings, print_version, root_options

_YOUNG_OBJECTS = 50_000
"""The garbage collector's first threshold, set high enough to skip the imports, which create no garbage."""


class PlasmaGroup(LazyGroup):
    """The root command group, which maps every outcome to an exit code."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command and detect a closed standard output."""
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
        """Parse the arguments, run the command and exit with a documented exit code."""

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
        "status": Lazy(
            "plasmacloud.cli.status.commands:status", "Show whether the cluster can survive a host failure."
        ),
        "top": Lazy("plasmacloud.cli.status.top:top", "Watch hosts, tasks and VMs on one screen."),
        "doctor": Lazy("plasmacloud.cli.status.doctor:doctor", "Find upcoming problems and suggest fixes."),
        "notify": Lazy("plasmacloud.cli.status.notify:notify", "Send alerts by webhook or email."),
        "cluster": Lazy(
            "plasmacloud.cli.cluster.commands:cluster", "Manage a cluster of several machines: init, join, leave."
        ),
        "server": Lazy("plasmacloud.cli.cluster.server:server", "Run all roles of this machine."),
        "upgrade": Lazy("plasmacloud.cli.cluster.maintenance:upgrade", "Upgrade this machine, with rollback."),
        "console": Lazy("plasmacloud.cli.status.console:console", "Serve the web console."),
        "vm": Lazy("plasmacloud.cli.vm.commands:vm", "Launch and manage virtual machines."),
        "host": Lazy(
            "plasmacloud.cli.host.commands:host",
            "Run this machine as a VM host; list and drain hosts.",
        ),
        "network": Lazy(
            "plasmacloud.cli.network.commands:network",
            "Manage VM networks, routers, security groups and load balancers.",
        ),
        "quota": Lazy("plasmacloud.cli.vm.quota:quota", "Show and set the quotas of projects."),
        "s3": Lazy("plasmacloud.cli.s3.commands:s3", "Run S3-compatible object storage: keys, buckets, disks."),
        "flaredb": Lazy("plasmacloud.cli.flaredb.commands:flaredb", "Run a Prometheus-compatible metrics store."),
        "task": Lazy("plasmacloud.cli.vm.task:task", "List, watch and cancel long-running VM and host tasks."),
        "pool": Lazy("plasmacloud.cli.storage.pool:pool", "Serve and manage storage pools for VM disks."),
        "disk": Lazy("plasmacloud.cli.storage.disk:disk", "Accept a replaced disk for a data directory."),
        "image": Lazy("plasmacloud.cli.storage.image:image", "Import and manage VM images."),
        "backup": Lazy("plasmacloud.cli.backup.commands:backup", "Create, verify and restore backups."),
        "kv": Lazy("plasmacloud.cli.kv.commands:kv", "Read and write keys."),
        "lock": Lazy("plasmacloud.cli.kv.lock:lock", "Run a command on one machine at a time."),
        "chainfire": Lazy("plasmacloud.cli.chainfire.commands:chainfire", "Run and manage the key-value store."),
        "election": Lazy("plasmacloud.cli.ha.election:election", "Run a leader election server."),
        "ha": Lazy("plasmacloud.cli.ha.commands:ha", "Manage leader election: status, failover, split brain, backup."),
        "iam": Lazy("plasmacloud.cli.iam.commands:iam", "Manage users, roles and access policies."),
        "audit": Lazy("plasmacloud.cli.iam.audit:audit", "Show, verify and export the audit log."),
        "login": Lazy("plasmacloud.cli.iam.login:login", "Log in."),
        "logout": Lazy("plasmacloud.cli.iam.login:logout", "Log out."),
        "whoami": Lazy("plasmacloud.cli.iam.login:whoami", "Show the logged-in user."),
        "token": Lazy("plasmacloud.cli.iam.token:token", "Create and revoke API tokens."),
        "lab": Lazy("plasmacloud.cli.lab.commands:lab", "Test high availability by injecting faults."),
        "pki": Lazy("plasmacloud.cli.cluster.pki:pki", "Manage certificates for members and clients."),
        "sim": Lazy("plasmacloud.cli.lab.sim:sim", "Run simulated clusters and check their invariants."),
        "completion": Lazy("plasmacloud.cli.about:completion", "Print a shell completion script."),
        "version": Lazy("plasmacloud.cli.about:version", "Print the version."),
    },
    context_settings={"auto_envvar_prefix": "PLASMA", "help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=examples(
        "plasma up                                  # a three-node cluster on this machine",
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
      0  success                        4  outcome unknown: may have been executed
      1  negative result                5  no endpoint answers, or no quorum
      2  invalid flags or arguments     6  invalid configuration or data directory
      3  failed, nothing changed        7  storage failure
      8  a file is corrupt or has the wrong format
      9  partly done; the rest is unchanged
    """
    settings = make_settings(**options)
    if ctx.get_parameter_source("endpoints") is ParameterSource.DEFAULT:
        settings.unreachable_hint, settings.endpoints_given = default_endpoint_hint(), False
        if settings.tls is None:
            settings = own_cluster(settings)
    elif ctx.get_parameter_source("endpoints") is ParameterSource.COMMANDLINE and (
        ctx.get_parameter_source("api") is not ParameterSource.COMMANDLINE
    ):
        settings.api = ""  # A flag overrides the environment and the configuration file.
    ctx.obj = settings


def main() -> NoReturn:
    """The console entry point."""
    # File names need not be UTF-8. Pass them through to a file or pipe, and escape them on a terminal.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace" if sys.stdout.isatty() else "surrogateescape")
    gc.set_threshold(_YOUNG_OBJECTS, 20, 20)
    try:
        cli.main(prog_name="plasma")
    finally:
        errors.flush_messages()
        gc.freeze()  # skip the final garbage collection at exit
