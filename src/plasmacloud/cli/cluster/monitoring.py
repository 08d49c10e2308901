"""`plasma cluster monitoring`: files for Prometheus and Grafana."""

from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import write_page
from plasmacloud.cli.common.options import FOLDER
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(
    epilog=examples(
        "plasma cluster monitoring prometheus",
        "prometheus --config.file prometheus/prometheus.yml",
    )
)
@click.argument("directory", type=FOLDER)
@cluster_command
def monitoring(settings: Settings, directory: Path) -> None:
    """Write the Prometheus and Grafana configuration for this cluster into DIRECTORY.

    \b
    prometheus.yml         scrapes every machine; put the cluster's ca.crt next to it
    plasma-alerts.yml      alerting rules; each alert names the first command to run
    plasma-dashboard.json  a dashboard to import into Grafana

    A closed cluster needs an API token for /metrics. Put it into the file `token` next to prometheus.yml:

    \b
    plasma iam user create prometheus --machine
    plasma iam bind prometheus viewer '*'
    plasma token create --user prometheus --no-expiry > DIRECTORY/token

    Run it again after adding or removing machines. `plasma notify` sends alerts without Prometheus.
    """
    import json

    import yaml

    from plasmacloud.base.address import Address
    from plasmacloud.cluster.members import list_machines
    from plasmacloud.cluster.monitoring import dashboard, rules, scraping
    from plasmacloud.common.http_api.http_client import parse_url

    running = [each.status for each in settings.run(list_machines) if each.status is not None]
    urls, closed = {each.name: parse_url(each.url) for each in running}, any(each.closed for each in running)
    if not urls:
        raise ConfigError("no machine runs `plasma server`", hint="create a cluster with `plasma cluster init`")
    machines = {name: Address(url.host, url.port) for name, url in urls.items()}
    with reported_as(ConfigError, f"cannot create {directory}"):
        directory.mkdir(parents=True, exist_ok=True)
    texts = {
        "prometheus.yml": yaml.safe_dump(
            scraping(machines, secure=any(url.secure for url in urls.values()), token=closed), sort_keys=False
        ),
        "plasma-alerts.yml": yaml.safe_dump(rules(), sort_keys=False, width=120),
        "plasma-dashboard.json": json.dumps(dashboard(), indent=2) + "\n",
    }
    for name, text in texts.items():
        write_page(directory / name, text)
        click.echo(directory / name)
    if closed and not (directory / "token").exists():
        say(f"Prometheus also needs an API token in {directory / 'token'}; see: plasma cluster monitoring --help")
