"""The route that renames a VM."""

from typing import Annotated

from litestar import Response, post
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, OUTCOME_UNKNOWN, STORE, UNAUTHENTICATED
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs, require, require_no_gain
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.vmc.api.bodies import VmAnswer
from plasmacloud.vmc.api.vm_actions import VmActions
from plasmacloud.vmc.service.requests.rename import rename

NewName = Annotated[str, QueryParameter(name="to", description="The new name, within the VM's project.")]


@post(
    "/v1/vms/{name:str}/rename",
    status_code=200,
    summary="Rename a stopped VM",
    responses=refusals(
        UNAUTHENTICATED,
        FORBIDDEN,
        NOT_FOUND,
        CONFLICT,
        OUTCOME_UNKNOWN,
        STORE,
    ),
    opt=needs("vm.put"),
    tags=["vms"],
)
async def rename_vm(name: str, to: NewName, client: Client, orders: VmActions, scope: Scope) -> Response[VmAnswer]:
    """Rename a VM, which keeps its disks, snapshots, addresses and security groups.

    Policies select VMs by name, so this needs the permissions to delete the old name and to create the new one.
    It is refused if the caller may do more with the new name than with the old one.
    """
    new_name = qualify(to, project_of(name))
    require(scope, "vm.delete", name)
    require(scope, "vm.put", new_name)
    require_no_gain(scope, name, new_name)
    return await orders.carry_out(new_name, lambda: rename(client, name, new_name), "")
