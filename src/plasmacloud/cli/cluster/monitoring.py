"""`plasma cluster monitoring`: files for Prometheus and Grafana."""

from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import write_page
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(
    epilog=examples(
        "plasma cluster monitoring prometheus",
        "prometheus --config.file prometheus/prometheus.yml",
    )
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@cluster_command
def monitoring(settings: Settings, directory: Path) -> None:
    """Write into DIRECTORY what Prometheus and Grafana need to watch this cloud.

    \b
    prometheus.yml         scrapes every machine; beside it belongs the cluster's ca.crt
    plasma-alerts.yml      whom to wake for what; each alert names the command to begin with
    plasma-dashboard.json  to be imported into Grafana

    Run it again when machines have come or gone. `plasma notify` tells people without any of this.
    """
    import json

    import yaml

    from plasmacloud.base.address import Address
    from plasmacloud.cluster.members import list_machines
    from plasmacloud.cluster.monitoring import dashboard, rules, scraping
    from plasmacloud.common.http_api.http_client import parse_url

    urls = {each.name: parse_url(each.status.url) for each in settings.run(list_machines) if each.status is not None}
    if not urls:
        raise ConfigError("no machine runs `plasma server`", hint="`plasma cluster init` begins a cloud")
    machines = {name: Address(url.host, url.port) for name, url in urls.items()}
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot make {directory}: {error.strerror}") from error
    texts = {
        "prometheus.yml": yaml.safe_dump(
            scraping(machines, secure=any(url.secure for url in urls.values())), sort_keys=False
        ),
        "plasma-alerts.yml": yaml.safe_dump(rules(), sort_keys=False, width=120),
        "plasma-dashboard.json": json.dumps(dashboard(), indent=2) + "\n",
    }
    for name, text in texts.items():
        write_page(directory / name, text)
        click.echo(directory / name)
