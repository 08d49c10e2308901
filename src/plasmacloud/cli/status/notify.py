"""`plasma notify`: send alerts by webhook or email."""

import asyncio
import os
import socket
from collections.abc import Callable
from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, address_option, option
from plasmacloud.cli.common.password_input import read_password
from plasmacloud.cli.common.server_options import until_stopped
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(
    epilog=examples(
        "plasma notify --webhook https://chat.example.org/hooks/SECRET",
        "plasma notify --mail ops@example.org --smtp 127.0.0.1:25",
        "plasma notify --webhook http://127.0.0.1:9000/ --test        # send a test and exit",
    )
)
@option("--webhook", "webhooks", multiple=True, metavar="URL", help="POST each alert as JSON to this URL; repeatable.")
@option("--mail", "recipients", multiple=True, metavar="ADDRESS", help="Send alerts to this address; repeatable.")
@address_option("--smtp", default="127.0.0.1:25", help="SMTP server.")
@option(
    "--smtp-security",
    type=click.Choice(["auto", "starttls", "tls", "none"]),
    default="auto",
    show_default=False,
    help="Encryption of mail.  [default: TLS on port 465, STARTTLS on port 587 or with --smtp-user]",
)
@option("--smtp-user", metavar="NAME", help="Log in to the SMTP server as this user.")
@option("--smtp-password-file", type=FILE, help="File with the password of --smtp-user.")
@option("--smtp-ca", type=FILE, help="CA certificate of the SMTP server.  [default: the system's CAs]")
@option("--heartbeat", metavar="URL", help="Request this URL every minute while the cluster is being watched.")
@option("--mail-from", metavar="ADDRESS", help="Sender of the mail. [default: plasma@HOSTNAME]")
@option("--test", is_flag=True, help="Send a test notification, report the result and exit.")
@log_options
@cluster_command
def notify(
    settings: Settings,
    webhooks: tuple[str, ...],
    recipients: tuple[str, ...],
    smtp: str,
    smtp_security: str,
    smtp_user: str | None,
    smtp_password_file: Path | None,
    smtp_ca: Path | None,
    heartbeat: str | None,
    mail_from: str | None,
    test: bool,
    log_level: str,
    log_format: str,
) -> None:
    """Send notifications about lost hosts and their failovers, persistent problems, and recoveries.

    Problems that clear within ten seconds are not reported. Each piece of advice from `plasma status` and `plasma
    doctor` is sent once. Run it on several machines: only one of them sends, except that each reports when it cannot
    reach the store. Webhooks and the heartbeat use HTTPS_PROXY. Logs go to stderr.
    """
    from datetime import UTC, datetime

    from plasmacloud.base.address import parse_address
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.common.http_api.http_client import fetch, parse_url
    from plasmacloud.operations.notifications.notifier import run_notifier
    from plasmacloud.operations.notifications.rules import Notice
    from plasmacloud.operations.notifications.sinks import SEND_S, Mail, Sink, Webhook

    configure_logging(log_level, log_format)
    machine = socket.gethostname()
    sinks: list[Sink] = [Webhook(parse_url(url, what="--webhook")) for url in webhooks]
    if (smtp_user is None) != (smtp_password_file is None):
        raise click.UsageError("--smtp-user and --smtp-password-file must be given together")
    if recipients:
        login = (smtp_user, _current_password(smtp_password_file)) if smtp_user and smtp_password_file else None
        sender, server = mail_from or f"plasma@{machine}", parse_address(smtp, what="--smtp")
        addresses = dict.fromkeys(address for text in recipients for address in _addresses(text))
        sinks += [Mail(to, sender, *server, security=smtp_security, login=login, ca=smtp_ca) for to in addresses]
    beat = None if heartbeat is None else parse_url(heartbeat, what="--heartbeat")
    if not sinks and beat is None:
        raise ConfigError("no notification target given", hint="pass --webhook URL or --mail ADDRESS")

    async def try_out() -> None:
        notice = Notice(kind="news", subject="a test", text=f"A test of plasma notify on {machine}: all is well")
        failures = []
        for sink in sinks:
            try:
                await sink.send(notice, datetime.now(UTC))
            except (PlasmaError, OSError) as error:
                failures.append(f"{sink.name}: {error}")
            else:
                click.echo(f"{sink.name}: delivered")
        if failures:
            raise ConfigError("; ".join(failures))
        if beat is not None:
            if (status := (await fetch("GET", beat, timeout_s=SEND_S, external=True)).status) >= 300:
                raise ConfigError(f"the heartbeat URL returned HTTP status {status}")
            click.echo(f"heartbeat at {beat.host}: delivered")

    if test:
        asyncio.run(try_out())
        return
    name = f"{machine}-{os.getpid()}"
    settings.run(lambda client: until_stopped("notices", run_notifier(client, settings.tls, sinks, name, beat)))


def _addresses(text: str) -> list[str]:
    from email.utils import getaddresses

    addresses = [address for _, address in getaddresses([text.replace(";", ",").strip(" ,")])]
    if not addresses or not all(addresses):
        raise click.BadParameter(f"{text!r} is not a mail address", param_hint="--mail")
    return addresses


def _current_password(file: Path) -> str | Callable[[], str]:
    """Check the password file now, and return a reader that follows a rotation. A pipe can be read only once."""
    password = read_password(file)
    return (lambda: read_password(file)) if file.is_file() else password
