"""The tags of all kinds of resources."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid, not_found
from plasmacloud.vmc.ec2.instance_tags import TagChange, TagEdit, tags_of
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters
from plasmacloud.vmc.ec2.records import derived_id
from plasmacloud.vmc.ec2.view import USER_SUBNET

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
    documents = {
        f"{it.id}/{tag['key']}": {"resourceId": it.id, "resourceType": it.kind, **tag}
        for it in _taggables(call)
        for tag in tag_set(_tags(call, it))
    }
    for document in documents.values():
        document["tagSet"] = [{"key": document["key"], "value": document["value"]}]
    page, token = select(asked, "tag", documents, (), _FILTERS)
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
    known = {it.id: it for it in _taggables(call)}
    for name in ids:
        if name in (USER_SUBNET, call.view.vpc_id, *call.view.outside_subnets):
            raise invalid(f"{name} is built in and cannot be tagged")
        if name not in known:
            raise not_found(_KINDS.get(name.partition("-")[0], "image"), name)
        call.require(known[name].permission, known[name].name)
    call.authorize()
    return [known[name].record_id for name in dict.fromkeys(ids)]


def _taggables(call: Call) -> Iterator[_Taggable]:
    view = call.view
    for name in view.images:
        yield _Taggable(name, "image", "image.put", call.qualify(name), derived_id("ami", name))
    for name, instance in view.instances.items():
        yield _Taggable(name, "instance", "vm.put", instance.name)
    for name, volume in view.volumes.items():
        yield _Taggable(name, "volume", "vm.put", volume.instance.name if volume.instance else call.qualify(name))
    for name, snapshot in view.snapshots.items():
        yield _Taggable(name, "snapshot", "vm.snapshot", snapshot.instance.name)
    for name, record_id in view.key_pair_ids.items():
        yield _Taggable(name, "key-pair", "vm.put", call.qualify(record_id), record_id)
    for name in view.placement_groups:
        yield _Taggable(name, "placement-group", "vm.put", call.qualify(name))
    for kind, resources in (("subnet", view.subnets), ("security-group", view.groups), ("elastic-ip", view.addresses)):
        for name, full_name in resources.items():
            yield _Taggable(name, kind, "network.change", full_name)
    for name, rule in view.rules.items():
        yield _Taggable(name, "security-group-rule", "network.change", rule.group)
