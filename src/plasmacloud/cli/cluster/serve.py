"""``plasma cluster serve``: the API of a machine, which `plasma server` runs beside its roles."""

from pathlib import Path

import click

from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.settings import Settings, cluster_command

_DIRECTORY = click.Path(path_type=Path, file_okay=False)


@click.command(hidden=True)
@click.option("--name", required=True, help="Of this machine.")
@click.option("--run-dir", type=_DIRECTORY, required=True, help="Where `plasma server` says what runs.")
@click.option("--listen", required=True, metavar="HOST:PORT", help="Address for HTTP, as the other machines reach it.")
@click.option(
    "--pki", type=_DIRECTORY, help="Certificates of this machine. With the authority's key it lets others in."
)
@click.option("--insecure", is_flag=True, help="The network between the machines is safe.")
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
) -> None:
    """Serve /readyz and /metrics of this machine, let others in, and keep its place in the cluster."""
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.cluster import machine_api
    from plasmacloud.cluster.registration import Machine
    from plasmacloud.common.http_api.access import make_access

    configure_logging(log_level, log_format)
    files = TlsFiles() if pki is None else TlsFiles.of(pki, name)
    access = make_access(
        listen=listen, tls_cert=files.certificate, tls_key=files.key, client_ca=files.authority, insecure=insecure
    )
    machine = Machine(name=name, url=access.listen.url_with("https" if pki else "http"), run_dir=run_dir, pki=pki)
    settings.run(lambda client: machine_api.serve(client, machine, access, insecure=insecure), service=True)
