"""The ACLs of a security group drop whatever its rules do not allow."""

from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.prismnet.acls import group_rows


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
