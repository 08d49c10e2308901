"""`plasma s3 user`: access keys and their policies."""

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.common.user_options import new_password
from plasmacloud.cli.s3.ceph import ceph_account, not_for_ceph, on_ceph
from plasmacloud.cli.s3.store import connector, on_metadata
from plasmacloud.common.http_api.service_reports import AccessKeyRow
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.client import Client

_POLICY = "own, readonly, writeonly, readwrite, or a JSON policy file in the format of AWS and MinIO."
_SERVICE = option(
    "--service",
    "services",
    multiple=True,
    type=click.Choice(["s3", "ec2"]),
    help="An API that accepts the key. Repeatable. A new --iam key without a policy is valid for both by default.",
)


@click.group(cls=LazyGroup, epilog=examples('eval "$(plasma s3 user create ann)"', "plasma s3 user list"))
def user() -> None:
    """Manage users and their access keys. Changes apply to the next request on every server."""


@user.command(
    "create",
    epilog=examples(
        'eval "$(plasma s3 user create ann)"',
        "plasma s3 user create ann --iam",
        "plasma s3 user create loki --policy loki.json --access-key loki --secret-file secret   # as it was in MinIO",
    ),
)
@click.argument("name")
@option("--policy", "policies", multiple=True, help=f"{_POLICY}  [default: own]")
@option("--iam", is_flag=True, help="NAME is an IAM user; the key gets that user's permissions.")
@_SERVICE
@option("--access-key", default="", help="Use this access key ID instead of a random one.")
@option("--secret-file", type=FILE, metavar="FILE", help="Read the secret key from FILE; - is standard input.")
@cluster_command
def create(
    settings: Settings,
    name: str,
    *,
    policies: tuple[str, ...],
    iam: bool,
    services: tuple[str, ...],
    access_key: str,
    secret_file: Path | None,
) -> None:
    """Create an access key for NAME and print it as shell exports. The secret is shown only once.

    With the policy `own`, users can create buckets and have full access to their own.
    """
    from plasmacloud.lightningstor.operations import add_key, read_layout
    from plasmacloud.lightningstor.recovery.store_link import metadata_store

    texts = _read_policies(policies or (() if iam else ("own",)))
    secret = "" if secret_file is None else new_password(name, secret_file)

    async def work(main: "Client") -> dict[str, str]:
        url = next((server.url for server in (await read_layout(main)).servers.values()), "http://127.0.0.1:9000")
        async with metadata_store(main, connector(settings)) as client:
            key = await add_key(
                client, name, texts, iam=main if iam else None, access_key=access_key, secret=secret, services=services
            )
        made = {"endpoint_url": url, "access_key_id": key.id, "secret_access_key": key.secret}
        authority = settings.tls and settings.tls.authority
        return made | ({"ca_bundle": str(authority.absolute())} if authority and url.startswith("https") else {})

    if iam or "ec2" in services or texts.keys() != {"own"}:
        not_for_ceph("--iam or a --policy other than `own`", "bucket policies")
    if ceph := ceph_account():
        access_key, secret = on_ceph(ceph, lambda gateway: gateway.add_key(name, access_key, secret))
        made = {"endpoint_url": ceph.endpoint, "access_key_id": access_key, "secret_access_key": secret}
    else:
        made = settings.run(work)
    if settings.output != "table":
        emit(made, settings.output)
        return
    for variable, value in made.items():
        click.echo(f"export AWS_{variable.upper()}={shlex.quote(value)}")


@user.command("list", epilog=examples("plasma s3 user list"))
@cloud_command
def list_users(settings: CloudSettings) -> None:
    """List all access keys, without their secrets."""
    keys: list[AccessKeyRow]
    if ceph := ceph_account():
        in_ceph = on_ceph(ceph, lambda gateway: gateway.keys())
        keys = [{"user": key.user, "access_key": key.access_key, "policies": [], "iam": False} for key in in_ceph]
    else:
        keys = settings.call("GET", "/v1/s3/keys", list[AccessKeyRow])
    if settings.output != "table":
        emit(keys, settings.output)
        return
    shown = [
        [
            key["user"],
            key["access_key"],
            ", ".join(["as in IAM"] * key["iam"] + key["policies"]),
            ", ".join(key.get("services", ["-"])),
        ]
        for key in keys
    ]
    table(["USER", "ACCESS KEY", "POLICIES", "SERVICES"], shown)


@user.command("set", epilog=examples("plasma s3 user set loki --policy loki.json --policy readonly"))
@click.argument("name", metavar="USER|KEY")
@option("--policy", "policies", multiple=True, help=_POLICY)
@_SERVICE
@cluster_command
def set_user(settings: Settings, name: str, policies: tuple[str, ...], services: tuple[str, ...]) -> None:
    """Replace the policies or the services of a key, or of all keys of a user."""
    from plasmacloud.lightningstor.operations import set_policies, set_services

    if bool(policies) == bool(services):
        raise click.UsageError("pass either --policy or --service")
    not_for_ceph("--policy" if policies else "--service", "bucket policies")
    if texts := _read_policies(policies):
        keys = on_metadata(settings, lambda client: set_policies(client, name, texts))
    else:
        keys = on_metadata(settings, lambda client: set_services(client, name, services))
    for key in keys:
        click.echo(f"{key.id} of {key.user}: {', '.join(texts or services)}")


@user.command("delete", epilog=examples("plasma s3 user delete ann"))
@click.argument("name", metavar="USER|KEY")
@cloud_command
def delete(settings: CloudSettings, name: str) -> None:
    """Revoke a key, or all keys of a user. The user's buckets are kept."""
    if ceph := ceph_account():
        gone = [(key.access_key, key.user) for key in on_ceph(ceph, lambda gateway: gateway.remove_keys(name))]
    else:
        gone = [*settings.call("DELETE", at("s3", "keys", name), dict[str, str]).items()]
    for access_key, owner in gone:
        click.echo(f"{access_key} of {owner} revoked")


def _read_policies(names: tuple[str, ...]) -> dict[str, str]:
    from plasmacloud.lightningstor.errors import S3Error
    from plasmacloud.lightningstor.rules.policies import CANNED
    from plasmacloud.lightningstor.rules.policy_checks import check_policy

    texts = {}
    for name in names:
        texts[name] = CANNED.get(name) or read_text_file(Path(name), hint=f"a policy is {_POLICY[:-1]}")
        try:
            check_policy(texts[name])
        except S3Error as error:
            raise ConfigError(f"{name}: {error}") from None
    return texts
