"""The page of all EC2 actions, from the table of the EC2 API."""

import msgspec

from plasmacloud.vmc.ec2.actions import ACTIONS
from plasmacloud.vmc.ec2.listing import Listing

_INTRODUCTION = """\
# EC2 actions

Every action of the [EC2 API](ec2.md) needs `vm.read` in the project. Permissions in parentheses depend on the
request: `network.change` when an instance's groups or address change, `vm.export` when a snapshot is read,
`vm.read-cloud-init` for user data, and for tags the permission to change the resource.

Bold parameters are required. All actions take `DryRun`, and those that list resources take `Filter`, `MaxResults` and
`NextToken`. The error for an unknown filter lists the known ones. Switches for missing features, such as
`EbsOptimized`, are accepted only when they are off.

| action | permissions | parameters |
|---|---|---|
"""


def page() -> str:
    shared = {field.encode_name for field in msgspec.structs.fields(Listing)}
    rows = []
    for name, action in ACTIONS.items():
        permissions = [*(f"`{it}`" for it in action.needs), *(f"(`{it}`)" for it in action.may_need)]
        fields = sorted(msgspec.structs.fields(action.parameters), key=lambda field: not field.required)
        parameters = [
            f"**{it.encode_name}**" if it.required else it.encode_name for it in fields if it.encode_name not in shared
        ]
        rows.append(f"| `{name}` | {', '.join(permissions)} | {', '.join(parameters)} |\n")
    return _INTRODUCTION + "".join(rows)
