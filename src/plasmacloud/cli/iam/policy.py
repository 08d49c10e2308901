"""`plasma iam policy`: put, delete, list."""

from pathlib import Path

import click

from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE
from plasmacloud.identity.api_paths import at


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma iam policy set keep-prod keep-prod.cedar", "plasma iam policy list"),
)
def policy() -> None:
    """Manage policies, which permit and forbid actions at a finer grain than roles.

    A policy is one Cedar statement. Use `plasma iam can` to check its effect.
    """


@policy.command(
    "set",
    epilog=examples(
        "plasma iam policy set keep-prod keep-prod.cedar",
        "echo 'forbid(principal, action == Action::\"vm.delete\", resource);' | plasma iam policy set keep-all -",
    ),
)
@click.argument("name")
@click.argument("file", type=FILE)
@iam_command
def set_policy(client: IamClient, name: str, file: Path) -> None:
    """Create or update a policy from FILE; - for standard input."""
    text = read_text_file(file)
    client.report(f"policy {name} is in effect", client.call("PUT", at("policies", name), {"text": text}))


@policy.command(epilog=examples("plasma iam policy delete keep-prod"))
@click.argument("name")
@iam_command
def delete(client: IamClient, name: str) -> None:
    """Delete a policy."""
    client.call("DELETE", at("policies", name))
    client.report(f"policy {name} deleted", {"name": name})


@policy.command("list", epilog=examples("plasma iam policy list", "plasma iam policy list -o json"))
@iam_command
def list_policies(client: IamClient) -> None:
    """List the policies and their text."""
    client.print_list("/v1/policies", {"POLICY": "name", "TEXT": lambda it: " ".join(it["text"].split())})
