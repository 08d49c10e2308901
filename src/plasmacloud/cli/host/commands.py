"""`plasma host`: run this machine as a host of virtual machines (`run`), see all hosts, and empty one."""

import os
from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.settings import Duration, Settings, Size, cluster_command

_EPILOG = """\b
Examples:
  Three hosts, each with a member of the store beside it:
    plasma host run --name h1 --data-dir /var/lib/plasma/host --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 \\
      --listen 10.0.0.1:7390 --insecure
\b
  Two hosts on one machine, to try it:
    plasma host run --name h1 --data-dir h1
    plasma host run --name h2 --data-dir h2 --listen 127.0.0.1:7391
\b
SIGTERM, SIGHUP or Ctrl-C powers the guests down and gives the lease back, so that other hosts start them at
once. A second signal does not wait for the guests. SIGKILL ends the guests with the keeper; other hosts start
them when the lease has run out.
"""


@click.group(
    cls=LazyGroup,
    lazy={
        "list": Lazy("plasmacloud.cli.host.listing:list_hosts", "Show all hosts and what they have."),
        "show": Lazy("plasmacloud.cli.host.show:show", "Show one host: what it can do, and its VMs."),
        "what-if": Lazy("plasmacloud.cli.host.what_if:what_if", "Say where VMs would go if a host died now."),
        "drain": Lazy("plasmacloud.cli.host.drain:drain", "Empty a host before you touch it."),
        "undrain": Lazy("plasmacloud.cli.host.undrain:undrain", "Let a drained host take VMs again."),
        "balance": Lazy("plasmacloud.cli.host.balance:balance", "Move VMs until the hosts are about equally full."),
        "confirm-dead": Lazy(
            "plasmacloud.cli.host.confirm_dead:confirm_dead", "Say that a host is dead: its VMs need not wait."
        ),
        "remove": Lazy("plasmacloud.cli.host.remove:remove", "Forget a host that is gone for good."),
    },
    epilog=examples(
        "plasma host run --name h1 --data-dir h1",
        "plasma host list",
        "plasma host what-if                # may any one of them die?",
        "plasma host drain h1 --dry-run",
    ),
)
def host() -> None:
    """Machines that run virtual machines."""


@host.command(epilog=_EPILOG, short_help="Run this machine as a host.")
@click.option("--name", required=True, help="Name of this host; no other may have it.")
@click.option(
    "--data-dir",
    required=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="For consoles, logs and sockets. Made when missing; never shared between hosts.",
)
@click.option(
    "--listen",
    default="127.0.0.1:7390",
    show_default=True,
    metavar="HOST:PORT",
    help="Address for consoles (WebSocket).",
)
@click.option("--advertise", metavar="HOST:PORT", help="Where others reach the consoles, if not at --listen.")
@click.option("--cpus", type=click.IntRange(min=1), help="Processors for guests.  [default: all]")
@click.option("--memory", type=Size(), help="Memory for guests, e.g. 2GiB.  [default: all but 1 GiB, at least half]")
@click.option(
    "--lease",
    type=Duration(),
    default="3s",
    show_default=True,
    help="Others may start this host's guests when it has been silent for so long.",
)
@click.option(
    "--stop-timeout", type=Duration(), default="30s", show_default=True, help="Guests have so long to power down."
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Take consoles and the memory of guests in plain text, also where other machines reach this one: the network "
    "between them is safe.",
)
@log_options
@cluster_command
def run(
    settings: Settings,
    *,
    name: str,
    data_dir: Path,
    listen: str,
    advertise: str | None,
    cpus: int | None,
    memory: int | None,
    lease: float,
    stop_timeout: float,
    insecure: bool,
    log_level: str,
    log_format: str,
) -> None:
    """Run this machine as a host of virtual machines, in the foreground.

    The guests are children of this process, the keeper; they end with it. It starts the agent, which does what the
    store says, and may be killed at any time. A host that cannot reach the store pauses its guests before another one
    may start them, and lets them go on when they are still its own. The log goes to stderr.
    """
    from plasmacloud.base.address import parse_address
    from plasmacloud.vmc.host.config import HostConfig, StoreConfig
    from plasmacloud.vmc.host.run import run_host
    from plasmacloud.vmc.tls_credentials import speaks_tls

    address = parse_address(listen, what="--listen")
    console = parse_address(advertise, what="--advertise") if advertise else address
    secure = speaks_tls(settings.tls, address, console, insecure=insecure, what="consoles and the memory of guests")
    if lease != int(lease) or not 2 <= lease <= 3600:
        raise ConfigError("--lease is a number of whole seconds, from 2s to 1h")
    tls = settings.tls
    files = {} if tls is None else {"cacert": tls.authority, "cert": tls.certificate, "key": tls.key}
    run_host(
        HostConfig(
            name=name,
            data_dir=str(data_dir.absolute()),
            store=StoreConfig(
                endpoints=settings.endpoint_list,
                timeout_s=settings.timeout_s,
                **{kind: str(file.absolute()) for kind, file in files.items() if file is not None},
            ),
            console=str(console),
            tls=secure,
            cpus=cpus or os.cpu_count() or 1,
            memory_mib=(memory or _memory_bytes()) >> 20,
            lease_ttl_s=int(lease),
            stop_within_s=stop_timeout,
            log_level=log_level,
            log_format=log_format,
        ),
        address,
    )


def _memory_bytes() -> int:
    """What guests may have by default."""
    there = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return max(there // 2, there - (1 << 30))


@host.command(hidden=True)
@click.argument("config")
def agent(config: str) -> None:
    """The keeper's child: makes what runs here agree with the store."""
    from plasmacloud.vmc.host.run import run_agent_process

    run_agent_process(config)


@host.command(hidden=True)
@click.argument("config")
def switch(config: str) -> None:
    """Connects the VMs of this host with each other and with those of other hosts."""
    from plasmacloud.vmc.network.switch_process import run_switch

    run_switch(config)


@host.command(hidden=True)
@click.argument("config")
def gateway(config: str) -> None:
    """Leads single connections into a network of VMs."""
    from plasmacloud.vmc.network.gateway import run_gateway

    run_gateway(config)


@host.command("take-over", hidden=True)
@click.argument("file", type=int)
@click.option("--trial", is_flag=True)
def take_over(file: int, trial: bool) -> None:
    """Goes on with the guests of a keeper of another version, in its process."""
    from plasmacloud.vmc.host.run import take_over

    take_over(file, trial=trial)
