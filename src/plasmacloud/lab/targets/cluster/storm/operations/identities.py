"""Operations on users, projects and quotas."""

import secrets
from typing import Final

from plasmacloud.lab.targets.cluster.storm.api import Response
from plasmacloud.lab.targets.cluster.storm.healing import machines_return
from plasmacloud.lab.targets.cluster.storm.operations.networks import delete_resources
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, insist
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    delete_vm,
)
from plasmacloud.lab.targets.cluster.storm.schedule import PROJECT, Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

_USER: Final = "sam"


async def _iam(storm: Storm, request: str, body: object = None) -> Response:
    return await insist(storm, request, body, role="identity")


async def create_project(storm: Storm) -> None:
    """Create the second project unless it exists."""
    await _iam(storm, f"PUT /v1/projects/{PROJECT}", {})


async def delete_project(storm: Storm) -> None:
    """Delete the second project with its contents, create it again, and check that it has inherited no backup."""
    suffix = f"@{PROJECT}"
    for vm in [vm for vm in storm.disks if vm.endswith(suffix)]:
        await delete_vm(storm, vm)
    for image in storm.facts.names("image"):
        if image.endswith(suffix):
            await change(storm, f"DELETE /v1/images/{image}", None, {f"image/{image}": None})
    await delete_resources(storm, suffix)
    response = await _iam(storm, f"DELETE /v1/projects/{PROJECT}")
    if response.is_refusal and response.status != 404:
        raise NotApplicable(f"the project cannot be deleted: {response}")
    storm.facts.apply(storm.facts.removal(f"project/{PROJECT}"))
    backed_up = {backup.vm for backup in storm.backups if backup.vm.endswith(suffix)}
    storm.backups = [backup for backup in storm.backups if backup.vm not in backed_up]
    await create_project(storm)
    for vm in sorted(backed_up):
        problem = f"a new project has the backups of {vm} from a deleted project of the same name"
        storm.journal.check("leftovers/project-backups", problem if await storm.get(f"/v1/vms/{vm}/backups") else "")


@operation()
async def recreate_project(storm: Storm, step: Step) -> None:
    await delete_project(storm)


@operation("PATCH /v1/quotas/{project}")
async def set_quota(storm: Storm, step: Step) -> None:
    limit = step.pick(10, 20, 30)
    await change(storm, f"PATCH /v1/quotas/{PROJECT}", {"vms": limit}, {f"project/{PROJECT}/quota": limit})


@operation()
async def recreate_user(storm: Storm, step: Step) -> None:
    """Give a user a permission in one of the three possible ways, and check that their successor does not have it."""
    policy = f'permit(principal == User::"{_USER}", action == Action::"vm.start", resource in Project::"{PROJECT}");'
    choices: dict[str, dict[str, object]] = {
        "role": {f"/v1/bindings/{PROJECT}/{_USER}": {"role": "operator"}},
        "policy": {"/v1/policies/starters": {"text": policy}},
        "group": {
            "/v1/groups/staff": {"members": [_USER]},
            f"/v1/bindings/{PROJECT}/group:staff": {"role": "operator"},
        },
    }
    kind, user = step.pick(*choices), f"/v1/users/{_USER}"

    async def is_allowed() -> bool:
        query = f"user={_USER}&action=vm.start&project={PROJECT}"
        return bool((await storm.get(f"/v1/decision?{query}", role="identity"))["allowed"])

    async def not_granted() -> str:
        return "" if await is_allowed() else f"a {kind} that was granted to a user has no effect"

    async def inherited() -> str:
        return f"a new user has the {kind} of a deleted user of the same name" if await is_allowed() else ""

    await _iam(storm, f"POST {user}", {"password": secrets.token_urlsafe(24)})
    if all([(await _iam(storm, f"PUT {path}", body)).is_complete for path, body in choices[kind].items()]):
        storm.journal.check("truth/permission", await storm.persisting(not_granted))
    if (await _iam(storm, f"DELETE {user}")).is_complete:
        await _iam(storm, f"POST {user}", {"password": secrets.token_urlsafe(24)})
        if await is_allowed():
            await machines_return(storm)  # A server that is cut off may answer from its cache.
        storm.journal.check(f"leftovers/user-{kind}", await storm.persisting(inherited, storm.deadline_s / 4))
    for path in (*reversed(choices[kind]), user):
        await _iam(storm, f"DELETE {path}")
