"""The description of the cluster version during an upgrade."""

import msgspec
import pytest

from plasmacloud.cli.chainfire.member_versions import describe_version
from plasmacloud.client import ClusterView, MemberProgress

NOBODY = MemberProgress(
    id=1,
    name="n1",
    peer_urls=(),
    client_urls=(),
    role="voter",
    started=True,
    promote=False,
    replaces=0,
    state="replicate",
    active=True,
    match=1,
    lag_entries=0,
    lag_bytes=0,
    last_contact_s=0.0,
    join=None,
)


def view(version: int, *members: tuple[str, int | None]) -> ClusterView:
    shown = [
        msgspec.structs.replace(NOBODY, name=f"n{number}", program=program, accepts_version=accepts)
        for number, (program, accepts) in enumerate(members, 1)
    ]
    return ClusterView(
        cluster_id=1,
        member_id=1,
        leader_id=1,
        raft_term=1,
        last_index=1,
        commit_index=1,
        from_leader=True,
        joint=False,
        members=tuple(shown),
        founding=b"",
        cluster_version=version,
    )


@pytest.mark.parametrize(
    ("seen", "text"),
    [
        (view(2, ("0.7.0", 2), ("0.8.0", 2)), "cluster version 2"),
        (
            view(1, ("0.8.0", 2), ("", None)),
            "cluster version 1; upgrades to version 2 automatically when n2 can be reached",
        ),
        (view(1, ("0.8.0", 2), ("0.8.0", 0)), "cluster version 1, held by n2 (--hold-cluster-version)"),
        (
            view(2, ("0.8.0", 2), ("0.9.0", 3)),
            "cluster version 2; upgrades to version 3 automatically when n1 runs a newer plasmacloud",
        ),
    ],
    ids=["all alike", "a member is down", "held", "newer than this program"],
)
def test_the_cluster_version_is_described_with_what_blocks_its_upgrade(seen: ClusterView, text: str) -> None:
    assert describe_version(seen) == text
