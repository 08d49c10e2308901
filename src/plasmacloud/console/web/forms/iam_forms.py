"""The forms for users, groups, projects, roles, quotas and API tokens."""

from dataclasses import replace
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.console.web.forms import choices
from plasmacloud.console.web.forms.model import ARGUMENT, PROJECT, Field, Form, Kind, Target, Values, size_text, subject
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.project_limits import limits_in
from plasmacloud.identity.records import EVERYWHERE, Role

_NAME: Final = subject(in_project=False)
_NEW_NAME: Final = Field("name", "Name", option=ARGUMENT, required=True)
_MEMBERS: Final = Field("members", "Members", Kind.LIST, ARGUMENT, body="members", help="One user on each line.")


def _grantable(scene: PageContext, _values: Values) -> list[str]:
    return [*scene.projects("iam.bind"), *([EVERYWHERE] if scene.may_in("iam.bind", EVERYWHERE) else [])]


def _user(verb: str, route: str, done: str, *, warning: str = "", retype: str = "") -> Form:
    return Form(
        command=f"iam user {verb}",
        button=verb.capitalize(),
        title=f"{verb.capitalize()} the user {{name}}",
        warning=warning,
        retype=retype,
        action="iam.change",
        target=Target.CLUSTER,
        route=route,
        fields=(_NAME,),
        done=done,
    )


def _group(scene: PageContext, values: Values) -> Values:
    groups = scene.directory.groups if scene.directory and scene.may_in("iam.read", EVERYWHERE) else {}
    if (name := values.get("name", "")) not in groups:
        raise ConfigError(f"There is no group {name!r}")
    return {"members": "\n".join(groups[name].members)}


def _quota(scene: PageContext, values: Values) -> Values:
    limits = limits_in(scene.view, values.get("name", ""))
    return {
        "vms": "" if limits.vms is None else str(limits.vms),
        "cpus": "" if limits.cpus is None else str(limits.cpus),
        "memory": "" if limits.memory_mib is None else size_text(limits.memory_mib << 20),
        "disk": "" if limits.disk_bytes is None else size_text(limits.disk_bytes),
        "snapshots": "" if limits.snapshot_bytes is None else size_text(limits.snapshot_bytes),
        "buckets": "" if limits.bucket_bytes is None else size_text(limits.bucket_bytes),
        "backups": "" if limits.backup_bytes is None else size_text(limits.backup_bytes),
        "networks": "\n".join(limits.networks),
    }


IAM_FORMS: Final = (
    Form(
        command="iam user create",
        button="Create user",
        title="Create a user",
        about="A new user can do nothing until you grant them a role.",
        action="iam.change",
        target=Target.CLUSTER,
        route="POST /iam/v1/users/{name}",
        fields=(
            _NEW_NAME,
            Field("password", "Password", Kind.PASSWORD, body="password"),
            Field(
                "machine",
                "Service account, with API tokens and no password",
                Kind.CHECKBOX,
                "--machine",
                body="machine",
            ),
        ),
        done="Created the user {name}",
    ),
    Form(
        command="iam user passwd",
        button="Set password",
        title="Set the password of {name}",
        action="iam.change",
        target=Target.CLUSTER,
        route="PUT /iam/v1/users/{name}/password",
        fields=(_NAME, Field("password", "New password", Kind.PASSWORD, body="new", required=True)),
        done="Changed the password of {name}",
    ),
    _user(
        "disable", "POST /iam/v1/users/{name}/disable", "Disabled {name}", warning="The user is signed out everywhere."
    ),
    _user("enable", "POST /iam/v1/users/{name}/enable", "Enabled {name}"),
    _user(
        *("delete", "DELETE /iam/v1/users/{name}", "Deleted {name}"),
        warning="This permanently deletes the user with their roles and API tokens.",
        retype="name",
    ),
    Form(
        command="iam totp reset",
        button="Reset 2FA",
        title="Reset the second factor of {name}",
        warning="The user can then sign in with their password alone. Check their identity first.",
        action="iam.change",
        target=Target.CLUSTER,
        route="DELETE /iam/v1/users/{name}/second-factor",
        fields=(_NAME,),
        done="Removed the second factor of {name}",
    ),
    Form(
        command="iam group create",
        button="Create group",
        title="Create a group",
        action="iam.change",
        target=Target.CLUSTER,
        route="POST /iam/v1/groups/{name}",
        fields=(_NEW_NAME, _MEMBERS),
        done="Created the group {name}",
    ),
    Form(
        command="iam group set",
        button="Edit",
        title="Edit the group {name}",
        action="iam.change",
        target=Target.CLUSTER,
        route="PATCH /iam/v1/groups/{name}",
        fields=(_NAME, replace(_MEMBERS, option="--member", undo="--remove-member")),
        current=_group,
        by_item=True,
        done="Saved the group {name}",
    ),
    Form(
        command="iam group delete",
        button="Delete",
        title="Delete the group {name}",
        warning="Its members lose the roles that they have through it.",
        action="iam.change",
        target=Target.CLUSTER,
        route="DELETE /iam/v1/groups/{name}",
        fields=(_NAME,),
        done="Deleted the group {name}",
    ),
    Form(
        command="iam project create",
        button="Create project",
        title="Create a project",
        action="iam.change",
        target=Target.CLUSTER,
        route="POST /iam/v1/projects/{name}",
        fields=(_NEW_NAME, Field("description", "Description", option="--description", body="description")),
        done="Created the project {name}",
        then="/projects",
    ),
    Form(
        command="iam project delete",
        button="Delete",
        title="Delete the project {name}",
        warning="The project must be empty. All roles in it are revoked.",
        retype="name",
        action="iam.change",
        target=Target.CLUSTER,
        route="DELETE /iam/v1/projects/{name}",
        fields=(_NAME,),
        done="Deleted the project {name}",
        then="/projects",
    ),
    Form(
        command="quota set",
        button="Set quota",
        title="Set the quota of {name}",
        about="Stopped VMs count too. A lower quota takes nothing away: it refuses only further growth.",
        action="quota.change",
        target=Target.CLUSTER,
        route="PATCH /v1/quotas/{name}",
        fields=(
            _NAME,
            Field("vms", "VMs", Kind.NUMBER, "--vms", body="vms", empty="unlimited"),
            Field("cpus", "vCPUs", Kind.NUMBER, "--cpus", body="cpus", empty="unlimited"),
            Field("memory", "Memory", Kind.MEBIBYTES, "--memory", body="memory_mib", empty="unlimited"),
            Field("disk", "Disks and images", Kind.BYTES, "--disk", body="disk_bytes", empty="unlimited"),
            Field("snapshots", "Snapshots", Kind.BYTES, "--snapshots", body="snapshot_bytes", empty="unlimited"),
            Field("buckets", "Buckets", Kind.BYTES, "--buckets", body="bucket_bytes", empty="unlimited"),
            Field("backups", "Requested backups", Kind.BYTES, "--backups", body="backup_bytes", empty="unlimited"),
            Field(
                *("networks", "Allowed networks outside the project", Kind.LIST, "--allow-network", "--deny-network"),
                body="networks",
                help="One on each line: user, bridge:NAME, bridge:NAME/VLAN or NAME@PROJECT.",
            ),
        ),
        current=_quota,
        done="Saved the quota of {name}",
    ),
    Form(
        command="iam bind",
        button="Grant role",
        title="Grant a role",
        about="A viewer can read. An operator can also start, stop and migrate. An admin can also create and delete.",
        action="iam.bind",
        target=Target.NEW_OBJECT,
        route="PUT /iam/v1/bindings/{scope}/{subject}",
        fields=(
            Field("subject", "User or group:NAME", option=ARGUMENT, required=True, choices=choices.subjects),
            Field("role", "Role", Kind.CHOICE, ARGUMENT, body="role", required=True, choices=tuple(Role)),
            Field(
                "scope",
                "Project",
                Kind.CHOICE,
                ARGUMENT,
                required=True,
                choices=_grantable,
                help="* is the whole cluster.",
            ),
        ),
        done="Granted the role {role} to {subject}",
    ),
    Form(
        command="iam unbind",
        button="Revoke",
        title="Revoke the role of {subject} in {project}",
        warning="The role ends at once, also in open sessions.",
        action="iam.bind",
        target=Target.PROJECT,
        route="DELETE /iam/v1/bindings/{project}/{subject}",
        fields=(subject("subject", in_project=False), subject(PROJECT, in_project=False)),
        done="Revoked the role of {subject}",
    ),
    Form(
        command="token create",
        button="Create token",
        title="Create an API token",
        about="A program that has the token can do whatever you can.",
        action="",
        target=Target.ACCOUNT,
        route="POST /iam/v1/api-tokens",
        fields=(
            Field("description", "Purpose", option="--description", body="description"),
            Field(
                "lifetime",
                "Lifetime",
                Kind.SECONDS,
                "--lifetime",
                body="lifetime_s",
                empty="90d",
                help="For example 12h or 365d.",
            ),
            Field("no_expiry", "Never expires", Kind.CHECKBOX, "--no-expiry", advanced=True),
        ),
        body=lambda body, entry: body | {"lifetime_s": 0} if entry.values["no_expiry"] else body,
        done="Created a token",
        secret="token",
    ),
    Form(
        command="token delete",
        button="Revoke",
        title="Revoke the API token {id}",
        warning="Programs that use this token lose their access at once.",
        action="",
        target=Target.ACCOUNT,
        route="DELETE /iam/v1/api-tokens/{id}",
        fields=(subject("id", in_project=False),),
        done="Revoked the token",
    ),
)
