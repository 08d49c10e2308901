"""Maps anti-affinity groups to placement groups. A group also exists while an instance names it."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from plasmacloud.client import missing
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, not_found
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters
from plasmacloud.vmc.ec2.records import Record, derived_id
from plasmacloud.vmc.ec2.tags import Tagged, tag_set
from plasmacloud.vmc.service.vms import Busy

_FILTERS: Final = filter_paths("group-name group-arn spread-level state strategy")


class DescribePlacementGroups(Listing, frozen=True, kw_only=True):
    """The parameters of DescribePlacementGroups."""

    group_name: tuple[str, ...] = ()
    group_id: tuple[str, ...] = ()


class CreatePlacementGroup(Tagged, frozen=True, kw_only=True):
    """The parameters of CreatePlacementGroup. Instances can only be kept apart."""

    group_name: Annotated[str, Meta(pattern="^[^@]{1,63}$")]
    strategy: Literal["spread"]
    spread_level: Literal["host"] = "host"


class DeletePlacementGroup(Parameters, frozen=True, kw_only=True):
    """The parameters of DeletePlacementGroup."""

    group_name: str


def _group(call: Call, group_id: str) -> Document:
    name = call.view.placement_groups[group_id]
    return {
        "groupId": group_id,
        "groupName": name,
        "groupArn": f"arn:aws:ec2:{call.region}:{call.project}:placement-group/{name}",
        "state": "available",
        "strategy": "spread",
        "spreadLevel": "host",
        "tagSet": tag_set(call.view.record(group_id).tags),
    }


def _id_of(call: Call, name: str) -> str:
    if (group_id := derived_id("pg", call.project, name)) not in call.view.placement_groups:
        raise not_found("placement-group", name)
    return group_id


async def describe_placement_groups(call: Call, asked: DescribePlacementGroups) -> Document:
    documents = {group_id: _group(call, group_id) for group_id in call.view.placement_groups}
    ids = [*asked.group_id, *(_id_of(call, name) for name in asked.group_name)]
    return {"placementGroupSet": select(asked, "placement-group", documents, ids, _FILTERS)[0]}


async def create_placement_group(call: Call, asked: CreatePlacementGroup) -> Document:
    record = Record(name=asked.group_name, tags=asked.tags_for("placement-group"))
    group_id = derived_id("pg", call.project, asked.group_name)
    call.authorize(call.qualify(group_id))
    if not await call.commit_new(call.storing({group_id: record}).when(missing(call.key(group_id)))):
        if group_id in call.view.records:
            raise Ec2Error("InvalidPlacementGroup.Duplicate", f"the placement group {record.name!r} already exists")
        raise Busy(f"the project {call.project} was changed by another request", hint="try again")
    return {"placementGroup": _group(call, group_id)}


async def delete_placement_group(call: Call, asked: DeletePlacementGroup) -> Document:
    view, group_id = call.view, _id_of(call, asked.group_name)
    call.authorize(call.qualify(group_id))
    if members := [it.id for it in view.instances.values() if view.placement_group_of(it.spec) == asked.group_name]:
        raise Ec2Error("InvalidPlacementGroup.InUse", f"the placement group is used by {', '.join(members)}")
    await call.client.txn(call.storing({group_id: None}))
    return {"return": True}
