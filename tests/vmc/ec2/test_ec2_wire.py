"""The parts of the EC2 API that need no server: signatures, parameters, states, and the table of actions."""

import time
import typing
from xml.etree import ElementTree

import botocore.session
import msgspec
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.common.s3_protocol.signing import Signer
from plasmacloud.identity.decisions import NEEDED
from plasmacloud.vmc.ec2.actions import ACTIONS
from plasmacloud.vmc.ec2.authentication import read_claim
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.ec2.instance_types import size_of, type_of
from plasmacloud.vmc.ec2.instances import instance_state
from plasmacloud.vmc.ec2.launch import RunInstances
from plasmacloud.vmc.ec2.query import Parameters, parse_form, parse_parameters, render_response
from plasmacloud.vmc.ec2.view import Instance
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec


def test_every_permission_of_an_action_is_known_to_iam():
    assert {it for action in ACTIONS.values() for it in action.needs + action.may_need} <= NEEDED.keys()


def test_every_parameter_has_the_name_that_the_sdks_send():
    model = botocore.session.get_session().get_service_model("ec2")

    def check(kind, shape):
        shape = getattr(shape, "member", shape)
        if isinstance(struct := typing.get_origin(kind) or kind, type) and issubclass(struct, Parameters):
            sent = {}
            for name, member in shape.members.items():
                wire = member.serialization.get("queryName") or member.serialization.get("name", name)
                sent[wire[0].upper() + wire[1:]] = member
            for field in msgspec.structs.fields(kind):
                assert field.encode_name in sent or field.name in ("filter", "max_results", "next_token"), (kind, field)
                if field.encode_name in sent:
                    check(field.type, sent[field.encode_name])
        else:
            for argument in typing.get_args(kind):
                check(argument, shape)

    for name, action in ACTIONS.items():
        check(action.parameters, model.operation_model(name).input_shape)


def test_a_signature_covers_the_project_the_body_the_service_and_the_time():
    def signed(service):
        request = AWSRequest("POST", "http://cloud.test/ec2/shop", data=b"Action=A")
        SigV4Auth(Credentials("key", "secret"), service, "eu-1").add_auth(request)
        return {name.lower(): value for name, value in request.headers.items()} | {"host": "cloud.test"}

    def matches(path="/ec2/shop", body=b"Action=A", service="ec2", late_s=0):
        claim = read_claim(path, signed(service), body, time.time() + late_s)
        return Signer("secret", claim.timestamp, claim.scope).request(claim.canonical) == claim.signature

    assert matches()
    assert not matches(path="/ec2/bank")
    assert not matches(body=b"Action=B")
    with pytest.raises(Ec2Error, match="for the service ec2"):
        matches(service="s3")
    with pytest.raises(Ec2Error, match="request time"):
        matches(late_s=3600)


NAMES = st.lists(
    st.sampled_from(["TagSpecification", "Tag", "Key", "Placement", "MinCount", "1", "2", "", "x"]), max_size=5
)


@given(
    st.binary(max_size=20) | st.lists(NAMES).map(lambda names: "&".join(f"{'.'.join(it)}=1" for it in names).encode())
)
def test_a_malformed_request_is_a_client_error(body):
    with pytest.raises(Ec2Error) as raised:
        parse_parameters(parse_form(body), RunInstances)
    assert raised.value.status == 400


@given(st.text())
def test_any_text_gives_well_formed_xml(text):
    ElementTree.fromstring(render_response("A", "id", {"set": [{"value": text}]}))


@given(st.integers(1, 999), st.integers(1, 1 << 22))
def test_the_name_of_an_instance_type_states_its_size(cpus, memory_mib):
    assert size_of(type_of(cpus, memory_mib)) == (cpus, memory_mib)


@pytest.mark.parametrize(
    ("wanted", "phase", "cause", "state"),
    [
        ({}, Phase.WAITING, Cause.LAUNCHED, "pending"),
        ({}, Phase.STARTING, Cause.STARTED, "pending"),
        ({}, Phase.RUNNING, Cause.LAUNCHED, "running"),
        ({}, Phase.FENCING, Cause.HOST_LOST, "running"),
        ({}, Phase.WAITING, Cause.HOST_LOST, "running"),
        ({}, Phase.STOPPING, Cause.LAUNCHED, "running"),  # for a reboot
        ({}, Phase.STOPPED, Cause.LAUNCHED, "stopped"),  # the guest has powered itself off
        ({}, Phase.FAILED, Cause.ENDED, "stopped"),
        ({"starts": 1}, Phase.STOPPED, Cause.HOST_LOST, "pending"),
        ({"running": False}, Phase.RUNNING, Cause.LAUNCHED, "stopping"),
        ({"running": False, "deleted": True}, Phase.STOPPED, Cause.LAUNCHED, "shutting-down"),
    ],
)
def test_vm_phases_map_to_ec2_instance_states(wanted, phase, cause, state):
    spec = VmSpec(name="web", uuid="u", image="ticker", **wanted)
    vm = Vm(name="web", spec=spec, owner=Owner(uuid="u", generation=1, phase=phase, cause=cause.value))
    assert instance_state(Instance(vm, spec)) == state
