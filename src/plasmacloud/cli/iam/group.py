"""`plasma iam group` and `plasma iam project`."""

import click

from plasmacloud.cli.common.iam_session import IamClient, iam_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.identity.api_paths import at


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma iam group create ops ann bob", "plasma iam bind group:ops viewer default"),
)
def group() -> None:
    """Manage groups of users. A group can be granted roles like a user."""


@group.command("create", epilog=examples("plasma iam group create ops ann bob"))
@click.argument("name")
@click.argument("members", nargs=-1)
@iam_command
def create_group(client: IamClient, name: str, members: tuple[str, ...]) -> None:
    """Create a group with MEMBERS."""
    _report_group(client, name, client.call("POST", at("groups", name), {"members": members}))


@group.command("set", epilog=examples("plasma iam group set ops --member eve --remove-member bob"))
@click.argument("name")
@click.argument("members", nargs=-1)
@click.option("--member", "added", multiple=True, metavar="USER", help="Add a member. Repeatable.")
@click.option("--remove-member", "removed", multiple=True, metavar="USER", help="Remove a member. Repeatable.")
@iam_command
def set_group(
    client: IamClient, name: str, members: tuple[str, ...], added: tuple[str, ...], removed: tuple[str, ...]
) -> None:
    """Add or remove members, or replace all of them with MEMBERS. A missing group is created."""
    patch = {"add": {"members": added}, "remove": {"members": removed}, **({"members": members} if members else {})}
    new = None if removed else {"members": members + added}
    _report_group(client, name, client.patch_or_create(at("groups", name), patch, new))


def _report_group(client: IamClient, name: str, group: dict[str, list[str]]) -> None:
    client.report(f"group {name}: {', '.join(group['members']) or 'no members'}", group)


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
def create_project(client: IamClient, name: str, description: str) -> None:
    """Create a project."""
    client.report(f"project {name}", client.call("POST", at("projects", name), {"description": description}))


@project.command("set", epilog=examples("plasma iam project set shop --description 'the web shop'"))
@click.argument("name")
@click.option("--description", required=True, metavar="TEXT", help="Free-form description of the project.")
@iam_command
def set_project(client: IamClient, name: str, description: str) -> None:
    """Change a project's description."""
    client.report(f"project {name}", client.call("PATCH", at("projects", name), {"description": description}))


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
