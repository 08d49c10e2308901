"""User input is either refused with an error or safe to embed in OVN match expressions."""

import re

from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Network, Router, SecurityGroup, Topology
from plasmacloud.common.network_model.topology_file import format_topology, read_topology
from plasmacloud.common.network_model.validation import checked
from plasmacloud.prismnet.northbound import desired_rows

SERVICES = st.sampled_from(
    [
        "any",
        "icmp",
        "icmp/8",
        "icmp/3/4",
        "icmp/256",
        "esp",
        "vrrp",
        "tcp",
        "udp/53",
        "tcp/1-65535",
        "tcp/9-1",
        "tcp/٣",
        "TCP/22",
    ]
)
PEERS = st.sampled_from(["lan", "web", "10.0.0.0/8", "1.2.3.4", "::1", "::1%||1", '"', "web||1"]) | st.text(max_size=8)
LINES = ["[network.a]", "[group.b]", "[[port]]", "[router]", "network = 1", 'subnet = "10.0.0.0/24"', "allow-out = []"]


@given(SERVICES | st.builds("{} from {}".format, SERVICES, PEERS) | st.text())
def test_a_rule_cannot_inject_into_its_ovn_match(rule):
    wanted = Topology(
        network={"lan": Network("10.0.0.0/24", "ovn", subnet6="fd00::/64")},
        router={"gw": Router(("lan",))},
        group={"web": SecurityGroup(allow=(rule,))},
    )
    try:
        state = NetworkState({}, checked(NetworkState({}), wanted))
    except NetworkError:
        return
    matches = [row["match"] for ref, row in desired_rows(state).items() if ref.table == "ACL"]
    assert len(matches) > 5
    assert all(re.fullmatch(r"(in|out)port == @group_web( && [a-z0-9_$.:/{},<=> ]+)+", each) for each in matches)


@given(st.lists(st.sampled_from(LINES) | st.text(max_size=10), max_size=5))
def test_a_topology_file_is_refused_or_round_trips(tmp_path_factory, lines):
    (file := tmp_path_factory.getbasetemp() / "any.toml").write_text("\n".join(lines))
    try:
        topology = read_topology(file)
    except NetworkError:
        return
    file.write_text(format_topology(topology))
    assert read_topology(file) == topology
