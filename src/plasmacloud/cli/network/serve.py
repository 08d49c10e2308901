"""`plasma network serve`, `remove-host` and `rebuild`: run and repair OVN on the hosts."""

import socket
from ipaddress import IPv4Interface
from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FOLDER, option
from plasmacloud.cli.common.server_options import run_service
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.identity.api_paths import at


@click.command(
    epilog=examples(
        "plasma network serve --data-dir ovn       # a single host, for testing",
        "plasma network serve --data-dir ovn --address 10.0.0.1 --insecure \\",
        "    --tunnel-interface eth1 --tunnel-address 10.1.0.1/24 --uplink eth2",
    )
)
@option("--data-dir", type=FOLDER, required=True, help="Directory for OVN's databases, sockets and logs.")
@option("--name", default=lambda: socket.gethostname().partition(".")[0], help="Name from `plasma host run`.")
@option("--address", default="127.0.0.1", help="OVN database address (TCP 6641 to 6644).")
@option("--tunnel-address", metavar="ADDRESS/LENGTH", help="Geneve endpoint (UDP 6081).  [default: --address]")
@option("--tunnel-interface", default="", help="An unaddressed interface to assign --tunnel-address to.")
@option(
    "--uplink",
    "uplinks",
    multiple=True,
    metavar="[NAME=]INTERFACE",
    help="An unaddressed interface that connects routers to the outside. Default NAME: public.",
)
@option(
    "--datapath",
    type=click.Choice(["kernel", "userspace"]),
    help="Open vSwitch datapath.  [default: kernel, if the module is available]",
)
@option("--insecure", is_flag=True, help="Let other machines change OVN's databases without a certificate.")
@log_options
@cluster_command
def serve(
    settings: Settings,
    *,
    data_dir: Path,
    name: str,
    address: str,
    tunnel_address: str | None,
    tunnel_interface: str,
    uplinks: tuple[str, ...],
    datapath: str | None,
    insecure: bool,
    log_level: str,
    log_format: str,
) -> None:
    """Run OVN on this host, in the foreground.

    Run it as root on every VM host. The first three hosts also run OVN's databases. While VMs run on this host, the
    switch keeps running after this command exits. Logs go to stderr.
    """
    from plasmacloud.base.address import is_loopback
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.common.network_model.validation import check_name
    from plasmacloud.prismnet import preflight, supervisor
    from plasmacloud.prismnet.config import HostConfig

    configure_logging(log_level, log_format)
    preflight.check_machine()
    address, files = preflight.own_address(address), settings.tls
    tls = files if files is not None and files.certificate and files.authority else None
    if tls is None and not insecure and not is_loopback(address):
        hint = "pass --cacert, --cert and --key, or --insecure"
        raise ConfigError(f"--address {address} is reachable from other machines, but TLS is not configured", hint=hint)
    try:
        tunnel = IPv4Interface(tunnel_address or address)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--tunnel-address") from None
    named = {each.rpartition("=")[0] or "public": each.rpartition("=")[2] for each in uplinks}
    if len(named) < len(uplinks):
        raise click.BadParameter("two uplinks have the same name", param_hint="--uplink")
    for uplink in named:
        check_name(uplink)
    config = HostConfig(
        name=name,
        directory=data_dir.absolute(),
        address=address,
        tunnel_address=tunnel,
        tunnel_interface=tunnel_interface,
        userspace=datapath == "userspace" or (datapath is None and not preflight.kernel_has_switch()),
        uplinks=named,
        tls=tls,
    )
    preflight.check_config(config)
    run_service(settings, "network", lambda client: supervisor.serve(client, config))


@click.command("remove-host", epilog=examples("plasma network remove-host h3"))
@click.argument("name")
@cloud_command
def remove_host(settings: CloudSettings, name: str) -> None:
    """Remove a host from OVN permanently.

    If it ran OVN's databases, another host takes its place.
    """

    settings.call("DELETE", at("topology", "hosts", name), object)
    click.echo(f"{name} was removed from OVN")


@click.command(epilog=examples("plasma network rebuild --yes"))
@option("--yes", is_flag=True, help="Accept that traffic may stop for a few seconds.")
@cloud_command
def rebuild(settings: CloudSettings, *, yes: bool) -> None:
    """Rebuild OVN's databases from the store.

    Use this when two of the three database replicas are lost, or after upgrading OVN on all hosts. Rows that you
    created with ovn-nbctl are lost.
    """
    if not yes:
        raise click.UsageError(
            "a rebuild stops traffic for a few seconds and may break connections: confirm with --yes"
        )
    settings.call("POST", "/v1/topology/rebuild", object)
    click.echo("the hosts are rebuilding OVN's databases: see `plasma network status`")
