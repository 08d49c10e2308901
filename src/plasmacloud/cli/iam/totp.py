"""`plasma iam totp`: the second factor of password logins."""

import sys
from pathlib import Path
from typing import Any, Final

import click

from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.password_input import ask_password
from plasmacloud.iam.client.errors import Refused
from plasmacloud.identity.api_paths import at

_PATH: Final = "/v1/second-factor"
_TRIES: Final = 3
_PASSWORD: Final = option(
    "--password-file", type=FILE, metavar="FILE", help="File with your password; - for standard input."
)


@click.group(cls=LazyGroup, epilog=examples("plasma iam totp enable", "plasma iam totp reset bob"))
def totp() -> None:
    """Manage the second factor of password logins: codes from an authenticator app."""


@totp.command(epilog=examples("plasma iam totp enable", "plasma iam totp enable --password-file password -o json"))
@_PASSWORD
@iam_command
def enable(client: IamClient, password_file: Path | None) -> None:
    """Show a new secret for your authenticator app, and ask for its first code.

    Without a terminal, the secret is printed, and `plasma iam totp confirm` completes the enrolment.
    """
    said = client.call("POST", _PATH, {"password": _password(password_file)})
    if not sys.stdin.isatty() or client.output != "table":
        client.report(said["uri"], said)
        say("to complete the enrolment, run: plasma iam totp confirm CODE")
        return
    import segno

    say("Scan this QR code with an authenticator app, or enter the key by hand.")
    segno.make_qr(said["uri"]).terminal(out=sys.stderr, compact=True)
    say(f"key: {said['secret']}")
    for tries_left in reversed(range(_TRIES)):
        try:
            _confirm(client, click.prompt("code from the app", err=True))
        except Refused as refused:
            if refused.kind != "wrong-code" or not tries_left:
                raise
            say(f"wrong code; {refused.hint}")
        else:
            return


@totp.command(epilog=examples("plasma iam totp confirm 492039"))
@click.argument("code")
@iam_command
def confirm(client: IamClient, code: str) -> None:
    """Complete an enrolment with the app's current CODE, and print the recovery codes."""
    _confirm(client, code)


@totp.command(epilog=examples("plasma iam totp disable"))
@_PASSWORD
@option("--code", metavar="CODE", help="A code from the app, or a recovery code.")
@iam_command
def disable(client: IamClient, password_file: Path | None, code: str | None) -> None:
    """Remove your second factor. This needs your password and a code."""
    password = _password(password_file)
    if code is None and sys.stdin.isatty():
        code = click.prompt("code from the app, or a recovery code", err=True)
    client.call("POST", f"{_PATH}/disable", {"password": password, "code": code or ""})
    client.report("your second factor has been removed", {"enabled": False})


@totp.command(epilog=examples("plasma iam totp status"))
@iam_command
def status(client: IamClient) -> None:
    """Show whether you have a second factor, and how many recovery codes are left."""
    said = client.call("GET", _PATH)
    client.report(
        f"enabled; {said['recovery_codes_left']} recovery codes left" if said["enabled"] else "disabled", said
    )


@totp.command(epilog=examples("plasma iam totp reset bob"))
@click.argument("name")
@iam_command
def reset(client: IamClient, name: str) -> None:
    """As an administrator, remove the second factor of a user who has lost it."""
    client.call("DELETE", at("users", name, "second-factor"))
    client.report(f"{name} can log in with the password alone", {"name": name, "second_factor": False})


def _confirm(client: IamClient, code: str) -> None:
    said: Any = client.call("POST", f"{_PATH}/confirm", {"code": code})
    say("Logins now need a code. Store these recovery codes safely; each works once, and they are not shown again.")
    client.report("\n".join(said["recovery_codes"]), said)


def _password(file: Path | None) -> str:
    hint = "pass --password-file FILE, or use a terminal"
    return ask_password(file, "your password", "your password is required", hint=hint)
