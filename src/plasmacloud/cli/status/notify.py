"""`plasma notify`: send alerts by webhook or email."""

import asyncio
import os
import socket

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(
    epilog=examples(
        "plasma notify --webhook https://chat.example.org/hooks/SECRET",
        "plasma notify --mail ops@example.org --smtp 127.0.0.1:25",
        "plasma notify --webhook http://127.0.0.1:9000/ --test        # send a test and exit",
    )
)
@click.option(
    "--webhook", "webhooks", multiple=True, metavar="URL", help="POST each alert as JSON to this URL; repeatable."
)
@click.option("--mail", "recipients", multiple=True, metavar="ADDRESS", help="Send alerts to this address; repeatable.")
@click.option("--smtp", default="127.0.0.1:25", show_default=True, metavar="HOST:PORT", help="SMTP server.")
@click.option("--mail-from", metavar="ADDRESS", help="Sender of the mail. [default: plasma@HOSTNAME]")
@click.option("--test", is_flag=True, help="Send a test notification, report the result and exit.")
@log_options
@cluster_command
def notify(
    settings: Settings,
    webhooks: tuple[str, ...],
    recipients: tuple[str, ...],
    smtp: str,
    mail_from: str | None,
    test: bool,
    log_level: str,
    log_format: str,
) -> None:
    """Send notifications about lost hosts and their failovers, persistent problems, and recoveries.

    Problems that clear within ten seconds are not reported. Each piece of advice from `plasma status` and `plasma
    doctor` is sent once. Run it on several machines: only one of them sends. Logs go to stderr.
    """
    from datetime import UTC, datetime

    from plasmacloud.base.address import parse_address
    from plasmacloud.base.logging import configure_logging, get_logger
    from plasmacloud.base.signals import stop_on_signals
    from plasmacloud.common.http_api.http_client import parse_url
    from plasmacloud.operations.notifications.notifier import Mail, Sink, Webhook, run_notifier
    from plasmacloud.operations.notifications.rules import Notice

    configure_logging(log_level, log_format)
    machine = socket.gethostname()
    sinks: list[Sink] = [Webhook(parse_url(url, what="--webhook")) for url in webhooks]
    if recipients:
        sinks.append(Mail(recipients, mail_from or f"plasma@{machine}", *parse_address(smtp, what="--smtp")))
    if not sinks:
        raise ConfigError("no notification target given", hint="pass --webhook URL or --mail ADDRESS")

    async def try_out() -> None:
        notice = Notice(kind="news", subject="a test", text=f"A test of plasma notify on {machine}: all is well")
        for sink in sinks:
            try:
                await sink.send(notice, datetime.now(UTC))
            except OSError as error:
                raise ConfigError(f"{sink.name}: {error}") from error
            click.echo(f"{sink.name}: delivered")

    if test:
        asyncio.run(try_out())
        return
    make_client = settings.client_maker()

    async def main() -> None:
        async with make_client() as client:
            task = asyncio.create_task(run_notifier(client, settings.tls, sinks, f"{machine}-{os.getpid()}"))
            stop_on_signals(task.cancel, log=get_logger("notices"))
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    asyncio.run(main())
