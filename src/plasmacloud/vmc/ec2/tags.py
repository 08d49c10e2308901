"""The tags of all kinds of resources."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid, not_found
from plasmacloud.vmc.ec2.instance_tags import TagChange, TagEdit, tags_of
from plasmacloud.vmc.ec2.lazy_mapping import candidates_of
from plasmacloud.vmc.ec2.listing import Listing, exact_values, filter_paths, select_in_order
from plasmacloud.vmc.ec2.query import Document, Parameters
from plasmacloud.vmc.ec2.records import derived_id
from plasmacloud.vmc.ec2.view import USER_SUBNET, ProjectView

MAX_TAGS: Final = 50
_FILTERS: Final = filter_paths("resource-id resource-type key value")
_KINDS: Final = {
    "i": "instance",
    "vol": "volume",
    "snap": "snapshot",
    "key": "key-pair",
    "pg": "placement-group",
    "subnet": "subnet",
    "sg": "security-group",
    "sgr": "security-group-rule",
    "eipalloc": "elastic-ip",
}
_TAGGABLE: Final[Mapping[str, Callable[[ProjectView], Mapping[str, object]]]] = {
    "image": lambda view: view.images,
    "instance": lambda view: view.instances,
    "volume": lambda view: view.volumes,
    "snapshot": lambda view: view.snapshots,
    "key-pair": lambda view: view.key_pair_ids,
    "placement-group": lambda view: view.placement_groups,
    "subnet": lambda view: view.subnets,
    "security-group": lambda view: view.groups,
    "security-group-rule": lambda view: view.rules,
    "elastic-ip": lambda view: view.addresses,
}


class Tag(Parameters, frozen=True, kw_only=True):
    """A tag. In DeleteTags, one without a value matches any value."""

    key: Annotated[str, Meta(min_length=1, max_length=128)]
    value: Annotated[str, Meta(max_length=256)] | None = None


class TagSpecification(Parameters, frozen=True, kw_only=True):
    """The tags for the resources of one type that an action creates."""

    resource_type: str
    tag: tuple[Tag, ...] = ()


class Tagged(Parameters, frozen=True, kw_only=True):
    """The parameters of an action that creates resources."""

    tag_specification: tuple[TagSpecification, ...] = ()

    def tags_for(self, kind: str, *other_kinds: str) -> dict[str, str]:
        """Return the tags for one type of resource. Raises `Ec2Error` for a type that the action does not create."""
        for each in self.tag_specification:
            if each.resource_type not in (kind, *other_kinds):
                raise invalid(f"TagSpecification: this action cannot tag the resource type {each.resource_type!r}")
        tags = [tag for each in self.tag_specification if each.resource_type == kind for tag in each.tag]
        return _with_tags({}, tags)


class CreateTags(Parameters, frozen=True, kw_only=True):
    """The parameters of CreateTags."""

    resource_id: list[str]
    tag: list[Tag]


class DeleteTags(Parameters, frozen=True, kw_only=True):
    """The parameters of DeleteTags. Without tags, all are deleted."""

    resource_id: list[str]
    tag: tuple[Tag, ...] = ()


class _Taggable(NamedTuple):
    id: str
    kind: str
    permission: str
    name: str
    """The full name of the object on which the permission is checked."""
    stored_as: str = ""

    @property
    def record_id(self) -> str:
        return self.stored_as or self.id


def tag_set(tags: Mapping[str, str]) -> list[Document]:
    return [{"key": key, "value": value} for key, value in sorted(tags.items())]


async def describe_tags(call: Call, asked: Listing) -> Document:
    def following(after: str) -> Iterator[tuple[str, Document]]:
        ids, kinds = exact_values(asked, "resource-id"), exact_values(asked, "resource-type")
        if ids is None:
            wanted = (of(call.view) for kind, of in _TAGGABLE.items() if kinds is None or kind in kinds)
            ids = [name for resources in wanted for name in candidates_of(resources)]
        for start in sorted({f"{name}/" for name in ids if f"{name}0" > after}):  # "0" follows the slash.
            if it := _taggable(call, start[:-1]):
                for tag in (tag for tag in tag_set(_tags(call, it)) if start + tag["key"] > after):
                    yield start + tag["key"], {"resourceId": it.id, "resourceType": it.kind, **tag, "tagSet": [tag]}

    page, token = select_in_order(asked, following, _FILTERS)
    return {"tagSet": [document | {"tagSet": None} for document in page], "nextToken": token}


async def create_tags(call: Call, asked: CreateTags) -> Document:
    return await _retag(call, asked.resource_id, lambda tags: _with_tags(tags, asked.tag), {it.key for it in asked.tag})


async def delete_tags(call: Call, asked: DeleteTags) -> Document:
    def without(tags: dict[str, str]) -> dict[str, str]:
        gone = {tag.key for tag in asked.tag if tag.value in (None, tags.get(tag.key))}
        return {key: value for key, value in tags.items() if asked.tag and key not in gone}

    return await _retag(call, asked.resource_id, without, set())


async def _retag(call: Call, ids: Sequence[str], edit: TagEdit, written: set[str]) -> Document:
    """Edit the tags of resources. A mistake in a setting is refused before any resource is changed."""
    view, names = call.view, _authorized(call, ids)
    changes = [TagChange(view, view.instances[name], edit, written) for name in names if name in view.instances]
    for change in changes[1:]:
        await change.write_vm(call.client, dry_run=True)
    for change in changes:
        await change.write_vm(call.client)
        await call.update(change.instance.id, change.edit_record)
    for name in names:
        if name not in view.instances:
            await call.update(name, lambda record: replace(record, tags=edit(record.tags)))
    return {"return": True}


def _tags(call: Call, resource: _Taggable) -> dict[str, str]:
    instance = call.view.instances.get(resource.id)
    return call.view.record(resource.record_id).tags if instance is None else tags_of(call.view, instance)


def _with_tags(before: dict[str, str], tags: Sequence[Tag]) -> dict[str, str]:
    after = before | {tag.key: tag.value or "" for tag in tags}
    if len(after) > MAX_TAGS:
        raise Ec2Error("TagLimitExceeded", f"a resource can have at most {MAX_TAGS} tags")
    return after


def _authorized(call: Call, ids: Sequence[str]) -> list[str]:
    """Check the permission to change each resource, and return the IDs of their records."""
    known = {name: it for name in ids if (it := _taggable(call, name))}
    for name in ids:
        if name in (USER_SUBNET, call.view.vpc_id, *call.view.outside_subnets):
            raise invalid(f"{name} is built in and cannot be tagged")
        if name not in known:
            raise not_found(_KINDS.get(name.partition("-")[0], "image"), name)
        call.require(known[name].permission, known[name].name)
    call.authorize()
    return [known[name].record_id for name in dict.fromkeys(ids)]


def _taggable(call: Call, name: str) -> _Taggable | None:
    """Find a resource by its ID. An image's ID is its name, which may look like any other."""
    view, kinds = call.view, (_KINDS.get(name.partition("-")[0], "image"), "image")
    match kind := next((kind for kind in kinds if name in _TAGGABLE[kind](view)), ""):
        case "image":
            return _Taggable(name, kind, "image.put", call.qualify(name), derived_id("ami", name))
        case "instance":
            return _Taggable(name, kind, "vm.put", view.instances[name].name)
        case "volume":
            instance = view.volumes[name].instance
            return _Taggable(name, kind, "vm.put", instance.name if instance else call.qualify(name))
        case "snapshot":
            return _Taggable(name, kind, "vm.snapshot", view.snapshots[name].instance.name)
        case "key-pair":
            return _Taggable(name, kind, "vm.put", call.qualify(view.key_pair_ids[name]), view.key_pair_ids[name])
        case "placement-group":
            return _Taggable(name, kind, "vm.put", call.qualify(name))
        case "subnet" | "security-group" | "elastic-ip":
            return _Taggable(name, kind, "network.change", str(_TAGGABLE[kind](view)[name]))
        case "security-group-rule":
            return _Taggable(name, kind, "network.change", view.rules[name].group)
    return None
