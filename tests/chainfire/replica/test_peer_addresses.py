"""The peer addresses that a member connects to."""

from pathlib import Path

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.chainfire.config import MAX_MEMBERS, ServerConfig, make_config
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.peer_addresses import PeerAddresses, own_address
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.member_commands import (
    AddMember,
    CommandKind,
    RemoveMember,
    UpdateMember,
    encode_member_command,
)
from plasmacloud.chainfire.state.members import ClusterIdentity
from plasmacloud.rpc.peer.options import PeerState

FOUNDERS = "n1=127.0.0.1:11,n2=127.0.0.1:12,n3=127.0.0.1:13"


class FakeTransport:
    """A fake transport that records the addresses to dial."""

    def __init__(self) -> None:
        self.addresses: dict[int, str] = {}
        self.calling: set[int] = set()
        self.sent: list[tuple[int, bytes]] = []

    def set_peer(self, member_id: int, host: str, port: int) -> None:
        self.addresses[member_id] = f"{host}:{port}"

    def remove_peer(self, member_id: int) -> None:
        del self.addresses[member_id]

    def peers(self) -> list[PeerState]:
        return [
            PeerState(member_id=member, address=address, connected=False, incoming=member in self.calling)
            for member, address in self.addresses.items()
        ]

    def send(self, member_id: int, frame: bytes) -> bool:
        self.sent.append((member_id, frame))
        return True


def member_n1() -> ServerConfig:
    return make_config(
        name="n1",
        data_dir=Path("/nowhere"),
        listen_client="127.0.0.1:1",
        listen_peer="127.0.0.1:11",
        initial_cluster=FOUNDERS,
    )


def start() -> tuple[PeerAddresses, FakeTransport, ClusterState]:
    config, transport = member_n1(), FakeTransport()
    cluster = ClusterState.founded(config.cluster)
    peer_addresses = PeerAddresses(config, transport)  # type: ignore[arg-type]
    peer_addresses.follow(cluster)
    return peer_addresses, transport, cluster


def add(cluster: ClusterState, address: Address) -> int:
    return cluster.apply(CommandKind.MEMBER_ADD, encode_member_command(AddMember(peers=(address,))), 9)


def test_the_other_members_are_dialled() -> None:
    _, transport, cluster = start()
    assert sorted(transport.addresses.values()) == ["127.0.0.1:12", "127.0.0.1:13"]
    assert own_address(member_n1(), cluster) == Address("127.0.0.1", 11)
    assert own_address(member_n1(), ClusterState(1)) == Address("127.0.0.1", 11)


def test_an_unknown_peer_is_dialled_at_its_own_address_until_the_membership_lists_it() -> None:
    peer_addresses, transport, cluster = start()
    later = ClusterState.decode(cluster.encode())
    fourth = add(later, Address("127.0.0.1", 14))
    peer_addresses.welcome(fourth, "localhost:14", cluster)
    peer_addresses.follow(cluster)  # something else about the membership was applied
    assert transport.addresses[fourth] == "localhost:14"
    peer_addresses.follow(later)
    assert transport.addresses[fourth] == "127.0.0.1:14", "the address in the membership must take precedence"
    later.apply(CommandKind.MEMBER_REMOVE, encode_member_command(RemoveMember(fourth)), 10)
    peer_addresses.follow(later)
    assert fourth not in transport.addresses
    peer_addresses.welcome(fourth, "127.0.0.1:14", later)
    assert fourth not in transport.addresses, "a removed member must not be dialled again"


def test_an_unknown_peer_that_turns_out_to_be_removed_is_no_longer_dialled() -> None:
    peer_addresses, transport, cluster = start()
    fourth = add(cluster, Address("127.0.0.1", 14))
    peer_addresses.welcome(fourth, "127.0.0.1:14", ClusterState.founded(member_n1().cluster))
    cluster.apply(CommandKind.MEMBER_REMOVE, encode_member_command(RemoveMember(fourth)), 10)
    peer_addresses.follow(cluster)
    assert fourth not in transport.addresses


def test_invalid_addresses_and_excess_unknown_peers_are_not_dialled() -> None:
    peer_addresses, transport, cluster = start()
    for address in ("", "host", "host:99999", "a b:c"):
        peer_addresses.welcome(99, address, cluster)
    assert len(transport.addresses) == 2
    for stranger in range(100, 200):
        peer_addresses.welcome(stranger, "127.0.0.1:5", cluster)
    assert len(transport.addresses) == 2 + MAX_MEMBERS


def test_a_moved_member_is_dialled_at_its_recorded_and_reported_addresses_in_turn() -> None:
    peer_addresses, transport, cluster = start()
    n2 = next(member.id for member in cluster.members if member.name == "n2")
    peer_addresses.on_address(n2, b"127.0.0.1:99")
    seen = []
    for now in range(10, 40):
        transport.calling = {n2} if now >= 20 else set()
        peer_addresses.poll(cluster, float(now))
        seen.append(transport.addresses[n2])
    assert set(seen[:13]) == {"127.0.0.1:12"}, "the recorded address is used until shortly after the peer connects"
    assert {"127.0.0.1:99", "127.0.0.1:12"} == set(seen[13:]), "both addresses must be tried"
    transport.addresses[n2] = "127.0.0.1:99"
    moved = encode_member_command(UpdateMember(n2, (Address("127.0.0.1", 98),)))
    cluster.apply(CommandKind.MEMBER_UPDATE, moved, 9)
    peer_addresses.follow(cluster)
    assert transport.addresses[n2] == "127.0.0.1:98", "an updated membership must take precedence"


def test_a_member_announces_a_listen_address_that_differs_from_its_recorded_one() -> None:
    config, transport = member_n1(), FakeTransport()
    cluster = ClusterState.founded(config.cluster, LEASES)
    PeerAddresses(config, transport).introduce(7, cluster)  # type: ignore[arg-type]
    for listen in ("0.0.0.0", "127.0.0.1"):
        elsewhere = msgspec.structs.replace(config, listen_peer=Address(listen, 99))
        PeerAddresses(elsewhere, transport).introduce(7, cluster)  # type: ignore[arg-type]
    assert transport.sent == [(7, frames.ADDRESS + b"127.0.0.1:99")]


def test_a_new_member_dials_its_contacts_first() -> None:
    config, transport = member_n1(), FakeTransport()
    joined = msgspec.structs.replace(
        config, cluster=ClusterIdentity(cluster_id=5, members=()), contacts=config.cluster.members[1:]
    )
    PeerAddresses(joined, transport).follow(ClusterState(5))  # type: ignore[arg-type]
    assert transport.addresses.keys() == {member.id for member in joined.contacts if member.id != config.member.id}


def test_members_that_have_all_moved_are_dialled_at_the_given_and_recorded_hosts_in_turn() -> None:
    config, transport = msgspec.structs.replace(member_n1(), moves={"127.0.0.1": "127.0.0.7"}), FakeTransport()
    cluster, peer_addresses = ClusterState.founded(config.cluster), PeerAddresses(config, transport)
    peer_addresses.follow(cluster)
    n2, seen = config.cluster.member("n2").id, []
    for now in range(10, 30):
        peer_addresses.poll(cluster, float(now))
        seen.append(transport.addresses[n2])
    assert set(seen[:10]) == set(seen[10:]) == {"127.0.0.1:12", "127.0.0.7:12"}
    cluster.apply(CommandKind.MEMBER_UPDATE, encode_member_command(UpdateMember(n2, (Address("127.0.0.8", 12),))), 9)
    peer_addresses.follow(cluster)
    for now in range(30, 40):
        peer_addresses.poll(cluster, float(now))
        assert transport.addresses[n2] == "127.0.0.8:12"
