"""The ACLs of a security group drop whatever its rules do not allow."""

from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Network, SecurityGroup, Topology
from plasmacloud.prismnet.acls import group_rows
from plasmacloud.prismnet.northbound import desired_rows


def matches(action, **rules):
    rows = group_rows(NetworkState({}, Topology(group={"db": SecurityGroup(**rules)})))
    return {row["match"] for row in rows.values() if row.get("action") == action}


def test_a_group_drops_traffic_in_both_directions_by_default():
    assert matches("drop") == {"inport == @group_db && ip", "outport == @group_db && ip"}


def test_a_rule_allows_only_its_direction_peer_and_ports():
    allowed = matches("allow-related", allow=("udp/514 from 10.1.0.0/16",), allow_out=("udp/80-81 to 10.2.0.0/16",))
    assert allowed - matches("allow-related", allow_out=()) == {
        "outport == @group_db && ip4 && ip4.src == 10.1.0.0/16 && udp.dst == 514",
        "inport == @group_db && ip4 && ip4.dst == 10.2.0.0/16 && 80 <= udp.dst <= 81",
    }


def test_a_rule_with_an_empty_group_or_an_ipv6_peer_opens_nothing_to_other_ipv4_addresses():
    allowed = matches("allow-related", allow=("udp from db", "icmp from fd00::/64")) - matches("allow-related")
    assert allowed == {"outport == @group_db && ip4 && ip4.src == $group_db_ip4 && udp"}


def test_only_a_migrated_vm_gets_replies_without_connection_state_and_never_a_new_connection():
    allowed = matches("allow-related", allow_out=("tcp/443 to 10.2.0.0/16",))
    (inbound,) = (match.split(" && ") for match in allowed if match.startswith("outport"))
    replies = {"ip4.src == 10.2.0.0/16", "tcp.src == 443", "tcp.dst >= 32768"}
    assert {*replies, "ip4.dst == $moved_ip4", "tcp.flags == 0x010/0x012"} <= set(inbound)


def test_projects_that_use_the_same_names_share_no_row():
    topology = Topology(network={"lan": Network("10.0.0.0/24", "ovn")}, group={"db": SecurityGroup()})
    shop, blog = (desired_rows(NetworkState({}, topology.qualified(project))) for project in ("shop", "blog"))
    assert shop
    assert not shop.keys() & blog.keys()
