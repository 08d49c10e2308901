"""A snapshot of all public IAM records at one revision, on which decisions are based."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import TypeVar

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.identity import records
from plasmacloud.identity.policy_index import Rules, make_rules
from plasmacloud.identity.records import (
    EVERYWHERE,
    GROUP,
    ApiToken,
    Binding,
    Group,
    Policy,
    Project,
    Provider,
    PublicKey,
    Realm,
    Role,
    Served,
    User,
)

Record = TypeVar("Record", bound=msgspec.Struct)


class Directory(msgspec.Struct, frozen=True, kw_only=True):
    """The public IAM records, indexed by name, ID or store key.

    ``memberships`` lists the groups of each user. ``served_s`` is the identity service's last heartbeat, or 0 if it
    never ran.
    """

    issuer: str
    served_s: float
    users: Mapping[str, User]
    groups: Mapping[str, Group]
    memberships: Mapping[str, tuple[str, ...]]
    projects: Mapping[str, Project]
    bindings: Mapping[str, Binding]
    policies: Mapping[str, Policy]
    rules: Rules
    keys: Mapping[str, PublicKey]
    api_tokens: Mapping[str, ApiToken]
    providers: Mapping[str, Provider]

    def groups_of(self, user: str) -> tuple[str, ...]:
        return self.memberships.get(user, ())

    def bindings_of(self, user: str, project: str) -> Iterator[Binding]:
        """Yield the bindings of the user and their groups, both for this project and for all projects."""
        subjects = (user, *(GROUP + name for name in self.groups_of(user)))
        for place in dict.fromkeys((project, EVERYWHERE)):
            for subject in subjects:
                binding = self.bindings.get(f"{records.BINDINGS}{place}/{subject}")
                if binding is not None:
                    yield binding

    def administrators(self) -> list[str]:
        """Return the human users who can log in and have the global admin role."""
        issuers = {provider.issuer for provider in self.providers.values()}
        return [
            user.name
            for user in self.users.values()
            if not (user.machine or user.disabled or (user.without_password and user.issuer not in issuers))
            and any(binding.role is Role.ADMIN for binding in self.bindings_of(user.name, EVERYWHERE))
        ]


def read_directory(found: Mapping[str, bytes]) -> Directory:
    """Build a directory from store values by key. An unreadable record is treated as missing and grants nothing."""
    folders = _folders(found)
    groups = _records(folders, records.GROUPS, Group)
    memberships: dict[str, tuple[str, ...]] = {}
    for group in groups.values():
        for member in group.members:
            memberships[member] = (*memberships.get(member, ()), group.name)
    policies = _records(folders, records.POLICIES, Policy)
    realm = decode_or_none(found.get(records.REALM), Realm)
    return Directory(
        issuer=realm.issuer if realm is not None else "",
        served_s=read_served(found.get(records.SERVED)),
        users=_records(folders, records.USERS, User),
        groups=groups,
        memberships=memberships,
        projects=_records(folders, records.PROJECTS, Project),
        bindings={records.BINDINGS + key: each for key, each in _records(folders, records.BINDINGS, Binding).items()},
        policies=policies,
        rules=make_rules(tuple(policies.values())),
        keys=_records(folders, records.KEYS, PublicKey),
        api_tokens=_records(folders, records.API_TOKENS, ApiToken),
        providers=_records(folders, records.PROVIDERS, Provider),
    )


def read_served(value: bytes | None) -> float:
    """Decode the time of the identity service's last heartbeat, or 0 if there is none."""
    served = decode_or_none(value, Served)
    return served.at_s if served is not None else 0.0


def _folders(found: Mapping[str, bytes]) -> dict[str, dict[str, bytes]]:
    """Group values by key prefix, such as `records.USERS`, in one pass because there may be very many."""
    folders: defaultdict[str, dict[str, bytes]] = defaultdict(dict)
    for key, value in found.items():
        end = key.find("/", len(records.PUBLIC)) + 1
        folders[key[:end]][key[end:]] = value
    return folders


def _records(folders: Mapping[str, Mapping[str, bytes]], folder: str, kind: type[Record]) -> dict[str, Record]:
    each = ((name, decode_or_none(value, kind)) for name, value in folders.get(folder, {}).items())
    return {name: record for name, record in each if record is not None}
