"""Partial changes of a resource, which is what ``set`` commands and ``PATCH`` requests send.

A patch has only the fields that the caller names. Its ``add`` and ``remove`` change single items of lists and maps.
The owner of a resource calls `patched` inside its compare-and-swap, so concurrent patches never undo each other.
"""

from collections.abc import Callable, Hashable
from typing import Any, Final, TypeVar, get_args, get_origin

import msgspec
from msgspec import UNSET, UnsetType

from plasmacloud.base.errors import ConfigError, ExitCode

S = TypeVar("S", bound=msgspec.Struct)
_ITEMS: Final = ("add", "remove")


class AlreadyExists(ConfigError):
    """A request to create a resource has found one of that name, and has left it unchanged."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, noun: str, name: str, command: str) -> None:
        super().__init__(f"{noun} {name} already exists", hint=f"to change it, use `plasma {command} set`")


def patch_type(settings: type[msgspec.Struct], *, without: tuple[str, ...] = ()) -> Any:
    """Derive the type of a resource's patches from the type of its settings, so that no setting can be forgotten."""
    fields = [each for each in msgspec.structs.fields(settings) if each.name not in without]
    names = {each.name: each.encode_name for each in fields}

    def define(suffix: str, doc: str, types: dict[str, Any]) -> Any:
        return msgspec.defstruct(
            settings.__name__ + suffix,
            [(name, kind | UnsetType, UNSET) for name, kind in types.items()],
            module=settings.__module__,
            namespace={"__doc__": doc, "__repr__": lambda self: type(self).__name__},  # It may hold a secret.
            rename=names,
            frozen=True,
            kw_only=True,
            forbid_unknown_fields=True,
        )

    types: dict[str, Any] = {each.name: each.type for each in fields}
    if collections := {name: it for name, kind in types.items() for it in (kind, *get_args(kind)) if _has_items(it)}:
        keys = {name: tuple[str, ...] if get_origin(kind) is dict else kind for name, kind in collections.items()}
        types["add"] = define("Additions", "Items to add to lists and maps.", collections)
        types["remove"] = define("Removals", "Items to remove from lists, and keys to remove from maps.", keys)
    return define("Patch", "The settings to change. Omitted settings keep their values.", types)


def _has_items(kind: object) -> bool:
    return get_origin(kind) in (tuple, dict)


def patched(current: S, patch: msgspec.Struct, identity: Callable[[Any], Hashable] = lambda item: item) -> S:
    """Return ``current`` with the changes of a patch. Items of a list are equal if their ``identity`` is.

    Raises `ConfigError` for the removal of an item that is not there, because it may be misspelled.
    """
    changes = _given(patch)
    added, removed = (_given(changes.pop(part)) if part in changes else {} for part in _ITEMS)
    for field in added.keys() | removed.keys():
        before, new = changes.get(field, getattr(current, field)) or (), added.get(field, ())
        is_map = isinstance(getattr(current, field), dict)
        items = dict(before) if is_map else {identity(item): item for item in before}
        for item in dict.fromkeys(removed.get(field, ())):
            if items.pop(item if is_map else identity(item), UNSET) is UNSET:
                raise ConfigError(f"cannot remove {item!r}, which is not among the {field.replace('_', ' ')}")
        items.update(new if is_map else {identity(item): item for item in new})
        changes[field] = items if is_map else tuple(items.values())
    return msgspec.structs.replace(current, **changes)


def _given(patch: msgspec.Struct) -> dict[str, Any]:
    return {field: value for field, value in msgspec.structs.asdict(patch).items() if value is not UNSET}
