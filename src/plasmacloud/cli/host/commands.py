"""`plasma host`: run this machine as a VM host (`run`), and inspect, drain and remove hosts."""

import os
from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FOLDER, address_option, option
from plasmacloud.cli.common.settings import Duration, Settings, Size, cluster_command

_EPILOG = """\b
Examples:
  Three hosts, each on a machine that also runs a store member:
    plasma host run --name h1 --data-dir /var/lib/plasma/host --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 \\
      --listen 10.0.0.1:7390 --insecure
\b
  Two hosts on one machine, for testing:
    plasma host run --name h1 --data-dir h1
    plasma host run --name h2 --data-dir h2 --listen 127.0.0.1:7391
\b
SIGTERM, SIGHUP or Ctrl-C drains the host. Its guests migrate live, or shut down and start on other hosts; see
`plasma cluster migration show`. A second signal stops waiting for the guests. SIGKILL kills the guests together
with the keeper; other hosts start them once the lease has expired.
"""


@click.group(
    cls=LazyGroup,
    supervised="run",
    lazy={
        "list": Lazy("plasmacloud.cli.host.listing:list_hosts", "List hosts with their state and capacity."),
        "show": Lazy("plasmacloud.cli.host.show:show", "Show a host's capabilities and VMs."),
        "set": Lazy("plasmacloud.cli.host.update:set_host", "Set the tags by which VMs select a host."),
        "devices": Lazy("plasmacloud.cli.host.devices:devices", "List this machine's devices for passthrough."),
        "what-if": Lazy("plasmacloud.cli.host.what_if:what_if", "Show where VMs would restart if a host died."),
        "drain": Lazy("plasmacloud.cli.host.drain:drain", "Move all VMs off a host for maintenance."),
        "undrain": Lazy("plasmacloud.cli.host.undrain:undrain", "Let a drained host accept VMs again."),
        "balance": Lazy("plasmacloud.cli.host.balance:balance", "Migrate VMs to even out the load of the hosts."),
        "confirm-dead": Lazy(
            "plasmacloud.cli.host.confirm_dead:confirm_dead", "Declare a host dead and fail over its VMs now."
        ),
        "remove": Lazy("plasmacloud.cli.host.remove:remove", "Remove a host permanently."),
    },
    epilog=examples(
        "plasma host run --name h1 --data-dir h1",
        "plasma host list",
        "plasma host what-if                # can the cluster lose any one host?",
        "plasma host drain h1 --dry-run",
    ),
)
def host() -> None:
    """Manage the machines that run VMs."""


@host.command(epilog=_EPILOG, short_help="Run this machine as a host.")
@option("--name", required=True, help="Unique name of this host.")
@option(
    "--data-dir",
    required=True,
    type=FOLDER,
    help="Directory for consoles, logs and sockets. Created if missing; must not be shared between hosts.",
)
@address_option("--listen", default="127.0.0.1:7390", help="Address for consoles (WebSocket).")
@address_option("--advertise", help="Console address for clients, if it differs from --listen.")
@option("--migration-address", metavar="IP", help="Address for incoming migrations.  [default: that of --listen]")
@option("--cpus", type=click.IntRange(min=1), help="CPUs available to guests.  [default: all]")
@option("--memory", type=Size(), help="Memory for guests, e.g. 2GiB.  [default: all but the reserve]")
@option(
    "--memory-reserve",
    type=click.Choice(["scaled", "fixed"]),
    default="scaled",
    help="Memory kept from guests unless --memory is given: scaled is 1 GiB, 3% of RAM and 128 MiB per VM; "
    "fixed is 1 GiB.",
)
@option(
    "--device",
    multiple=True,
    metavar="NAME=DEVICE",
    help="A device that VMs may ask for by NAME: pci:ADDRESS,id=VENDOR:PRODUCT, or usb:VENDOR:PRODUCT with an optional "
    ",serial=TEXT or ,port=PORT, or emulated:edu for trials. See `plasma host devices`. Repeatable.",
)
@option(
    "--lease",
    type=Duration(),
    default="3s",
    help="Lease TTL: other hosts may take over this host's VMs after it has been silent for this long. "
    "`plasma cluster failover set` overrides it.",
)
@option("--stop-timeout", type=Duration(), default="5m", help="How long a guest may take to shut down.")
@option(
    "--insecure",
    is_flag=True,
    help="Allow console and migration traffic without TLS on non-loopback addresses. For trusted networks only.",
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
    memory_reserve: str,
    lease: float,
    stop_timeout: float,
    insecure: bool,
    log_level: str,
    log_format: str,
    migration_address: str | None = None,
    device: tuple[str, ...] = (),
) -> None:
    """Run this machine as a VM host, in the foreground.

    This process is the keeper: guests are its child processes and exit with it. It also starts the agent, which applies
    the desired state from the store and can be killed at any time. An isolated host pauses its guests before another
    host may start them, and resumes them if it still owns them. If the store itself is down, guests keep running. Logs
    go to stderr.
    """
    from plasmacloud.base.address import is_loopback, parse_address, parse_ip
    from plasmacloud.vmc.host.config import HostConfig, StoreConfig
    from plasmacloud.vmc.host.memory_reserve import GuestMemory, guest_memory, physical_mib
    from plasmacloud.vmc.host.run import run_host
    from plasmacloud.vmc.model.host_devices import parse_devices
    from plasmacloud.vmc.tls_credentials import speaks_tls

    address = parse_address(listen, what="--listen")
    console = parse_address(advertise, what="--advertise") if advertise else address
    secure = speaks_tls(settings.tls, address, console, insecure=insecure, what="consoles and guest memory")
    if migration_address:
        migration_address = parse_ip(migration_address, what="--migration-address")
        if not (secure or insecure or is_loopback(migration_address)):
            raise ConfigError("--migration-address would receive guest memory without TLS", hint="pass --insecure")
    if lease != int(lease) or not 2 <= lease <= 3600:
        raise ConfigError("--lease must be a whole number of seconds between 2s and 1h")
    tls = settings.tls
    files = {} if tls is None else {"cacert": tls.authority, "cert": tls.certificate, "key": tls.key}
    share = GuestMemory(memory >> 20, 0) if memory else guest_memory(physical_mib(), memory_reserve)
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
            migration_address=migration_address or "",
            tls=secure,
            cpus=cpus or os.cpu_count() or 1,
            memory_mib=share.memory_mib,
            vm_overhead_mib=share.vm_overhead_mib,
            uses_all_cpus=not cpus,
            memory_reserve="" if memory else memory_reserve,
            lease_ttl_s=int(lease),
            stop_within_s=stop_timeout,
            log_level=log_level,
            log_format=log_format,
            devices=parse_devices(device),
        ),
        address,
    )


@host.command(hidden=True)
@click.argument("config")
def agent(config: str) -> None:
    """Run the agent, the keeper's child process that reconciles local guests with the store."""
    from plasmacloud.vmc.host.run import run_agent_process

    run_agent_process(config)


@host.command(hidden=True)
@click.argument("config")
def switch(config: str) -> None:
    """Run the virtual switch that connects this host's VMs to each other and to other hosts."""
    from plasmacloud.vmc.network.switch_process import run_switch

    run_switch(config)


@host.command(hidden=True)
@click.argument("config")
def gateway(config: str) -> None:
    """Run the gateway that forwards individual connections into a VM network."""
    from plasmacloud.vmc.network.gateway import run_gateway

    run_gateway(config)


@host.command("take-over", hidden=True)
@click.argument("file", type=int)
@option("--trial", is_flag=True)
@option("--log-pipes", is_flag=True, expose_value=False)  # A keeper of release 0.7.0 passes this flag.
def take_over(file: int, trial: bool) -> None:
    """Adopt the guests of a keeper of another version, inside that keeper's process."""
    from plasmacloud.vmc.host.run import take_over

    take_over(file, trial=trial)
