"""`plasma iam group` and `plasma iam project`."""

import click

from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.identity.api_paths import at


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma iam group set ops ann bob", "plasma iam bind group:ops viewer default"),
)
def group() -> None:
    """Manage groups of users. A group can be granted roles like a user."""


@group.command("set", epilog=examples("plasma iam group set ops ann bob"))
@click.argument("name")
@click.argument("members", nargs=-1)
@iam_command
def put_group(client: IamClient, name: str, members: tuple[str, ...]) -> None:
    """Create a group, or replace its member list with MEMBERS."""
    said = client.call("PUT", at("groups", name), {"members": members})
    client.report(f"group {name}: {', '.join(said['members']) or 'no members'}", said)


@group.command("delete", epilog=examples("plasma iam group delete ops"))
@click.argument("name")
@iam_command
def delete_group(client: IamClient, name: str) -> None:
    """Delete a group and its role bindings. Its members are not deleted."""
    client.call("DELETE", at("groups", name))
    client.report(f"group {name} deleted", {"name": name})


@group.command("list", epilog=examples("plasma iam group list"))
@iam_command
def list_groups(client: IamClient) -> None:
    """List the groups and their members."""
    client.print_list("/v1/groups", {"GROUP": "name", "MEMBERS": lambda it: ", ".join(it["members"])})


@click.group(cls=LazyGroup, epilog=examples("plasma iam project create shop --description 'the web shop'"))
def project() -> None:
    """Create and delete projects, which own VMs, images, networks and buckets, and in which roles are granted."""


@project.command("create", epilog=examples("plasma iam project create shop --description 'the web shop'"))
@click.argument("name")
@click.option("--description", default="", metavar="TEXT", help="Free-form description of the project.")
@iam_command
def put_project(client: IamClient, name: str, description: str) -> None:
    """Create a project, or update its description."""
    client.report(f"project {name}", client.call("PUT", at("projects", name), {"description": description}))


@project.command("delete", epilog=examples("plasma iam project delete shop"))
@click.argument("name")
@iam_command
def delete_project(client: IamClient, name: str) -> None:
    """Delete a project and its role bindings and limits. Refused while it owns VMs, images, networks or buckets."""
    client.call("DELETE", at("projects", name))
    client.report(f"project {name} deleted", {"name": name})


@project.command("list", epilog=examples("plasma iam project list"))
@iam_command
def list_projects(client: IamClient) -> None:
    """List the projects."""
    client.print_list("/v1/projects", {"PROJECT": "name", "DESCRIPTION": "description"})
