"""The stored format of IAM records stays readable in later versions."""

import json

from plasmacloud.identity.directory import read_directory
from plasmacloud.identity.records import ApiToken, Binding, Group, Project, PublicKey, Role, User

PUBLIC = "/plasmacloud/iam/v1/public/"
STORED = {
    "realm": {"issuer": "urn:plasma:iam:1"},
    "served": {"at_s": 5.0},
    "users/ann": {"name": "ann", "epoch": "e1", "machine": False, "disabled": False, "created_s": 1.0},
    "groups/ops": {"name": "ops", "members": ["ann"]},
    "projects/default": {"name": "default", "description": "all"},
    "bindings/*/ann": {"project": "*", "subject": "ann", "role": "admin"},
    "keys/k1": {"kid": "k1", "x": "x", "y": "y", "signs_from_s": 1.0},
    "api-tokens/t1": {
        "id": "t1", "user": "ann", "digest": "d", "description": "", "created_s": 1.0, "expires_s": 0.0,
    },
}  # fmt: skip


def test_records_in_the_stored_format_are_decoded() -> None:
    for more in ({}, {"of_a_later_version": 1}):
        now = read_directory({PUBLIC + key: json.dumps(record | more).encode() for key, record in STORED.items()})
        assert (now.issuer, now.served_s) == ("urn:plasma:iam:1", 5.0)
        assert now.users == {"ann": User(name="ann", epoch="e1", created_s=1.0)}
        assert now.groups == {"ops": Group(name="ops", members=("ann",))}
        assert now.projects == {"default": Project(name="default", description="all")}
        assert [*now.bindings.values()] == [Binding(project="*", subject="ann", role=Role.ADMIN)]
        assert now.keys == {"k1": PublicKey(kid="k1", x="x", y="y", signs_from_s=1.0)}
        assert now.api_tokens == {"t1": ApiToken(id="t1", user="ann", digest="d", created_s=1.0)}
        assert now.administrators() == ["ann"]
