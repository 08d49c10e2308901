"""`plasma cluster serve`: the machine API, which `plasma server` runs alongside the other roles."""

from pathlib import Path

import click

from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FOLDER, address_option, option
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(hidden=True)
@option("--name", required=True, help="Name of this machine.")
@option("--run-dir", type=FOLDER, required=True, help="Directory with the state of `plasma server`.")
@address_option("--listen", required=True, help="HTTP address, reachable by the other machines.")
@address_option("--advertise", help="Address for other machines, if it differs from --listen.")
@option("--second-address", default="", metavar="IP", help="Address on the second cluster link.")
@option("--storage-address", default="", metavar="IP", help="Address on the storage network.")
@option("--moved", multiple=True, metavar="OLD=NEW", help="A machine's former and current address. May be repeated.")
@option("--pki", type=FOLDER, help="Certificate directory. If it has the CA key, this machine accepts joins.")
@option("--insecure", is_flag=True, help="Treat the network between the machines as trusted.")
@log_options
@cluster_command
def serve(
    settings: Settings,
    *,
    name: str,
    run_dir: Path,
    listen: str,
    pki: Path | None,
    insecure: bool,
    log_level: str,
    log_format: str,
    advertise: str | None = None,
    second_address: str = "",
    storage_address: str = "",
    moved: tuple[str, ...] = (),
) -> None:
    """Serve this machine's /readyz and /metrics, accept joins, and keep the machine registered in the cluster."""
    from plasmacloud.base.address import is_loopback, parse_address
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.base.moved_hosts import parse_moves
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.cluster import machine_api
    from plasmacloud.cluster.links.service import LinkService
    from plasmacloud.cluster.registration import Machine
    from plasmacloud.common.http_api.access import make_access
    from plasmacloud.operations.migrations.runner import with_migrations

    configure_logging(log_level, log_format, survive_stalls=True)
    files = TlsFiles() if pki is None else TlsFiles.of(pki, name)
    access = make_access(
        listen=listen, tls_cert=files.certificate, tls_key=files.key, client_ca=files.authority, insecure=insecure
    )
    address = parse_address(advertise, what="--advertise") if advertise else access.listen
    is_forwarded = is_loopback(address.host)
    links = LinkService(
        name, run_dir, (access.listen if is_forwarded else address).host, second_address, storage_address
    )
    machine = Machine(
        name=name,
        url=address.url_with("https" if pki else "http"),
        run_dir=run_dir,
        pki=pki,
        links=links,
        moves=parse_moves(moved),
    )
    settings.run(
        lambda client: with_migrations(client, machine_api.serve(client, machine, access, insecure=insecure)),
        service=True,
    )
