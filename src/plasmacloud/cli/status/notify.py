"""`plasma notify`: tells people who do not look."""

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
        "plasma notify --webhook http://127.0.0.1:9000/ --test        # say something now, and end",
    )
)
@click.option("--webhook", "webhooks", multiple=True, metavar="URL", help="POST a JSON object there; repeatable.")
@click.option("--mail", "recipients", multiple=True, metavar="ADDRESS", help="Send mail there; repeatable.")
@click.option("--smtp", default="127.0.0.1:25", show_default=True, metavar="HOST:PORT", help="Who takes the mail.")
@click.option("--mail-from", metavar="ADDRESS", help="Sender of the mail. [default: plasma@HOSTNAME]")
@click.option("--test", is_flag=True, help="Send one notice, say whether it was taken, and end.")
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
    """Tell people when a host is lost and how that went, when something stays wrong, and when it is over.

    What heals itself within ten seconds is told to nobody. Everything that `plasma status` and `plasma doctor` advise
    is told, once. Run it on several machines: one of them tells. The log goes to stderr.
    """
    from datetime import UTC, datetime

    from plasmacloud.base.address import parse_address
    from plasmacloud.base.logging import configure_logging, get_logger
    from plasmacloud.base.signals import stop_on_signals
    from plasmacloud.common.http_api.http_client import parse_url
    from plasmacloud.operations.notifications.notifier import Mail, Sink, Webhook, tell
    from plasmacloud.operations.notifications.rules import Notice

    configure_logging(log_level, log_format)
    machine = socket.gethostname()
    sinks: list[Sink] = [Webhook(parse_url(url, what="--webhook")) for url in webhooks]
    if recipients:
        sinks.append(Mail(recipients, mail_from or f"plasma@{machine}", *parse_address(smtp, what="--smtp")))
    if not sinks:
        raise ConfigError("nobody to tell", hint="--webhook URL or --mail ADDRESS")

    async def try_out() -> None:
        notice = Notice(kind="news", subject="a test", text=f"A test of plasma notify on {machine}: all is well")
        for sink in sinks:
            try:
                await sink.send(notice, datetime.now(UTC))
            except OSError as error:
                raise ConfigError(f"{sink.name}: {error}") from error
            click.echo(f"{sink.name}: taken")

    if test:
        asyncio.run(try_out())
        return
    make_client = settings.client_maker()

    async def main() -> None:
        async with make_client() as client:
            task = asyncio.create_task(tell(client, settings.tls, sinks, f"{machine}-{os.getpid()}"))
            stop_on_signals(task.cancel, log=get_logger("notices"))
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    asyncio.run(main())
