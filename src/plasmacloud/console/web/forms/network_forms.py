"""The forms for networks, routers, security groups, floating addresses and load balancers."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from plasmacloud.console.web.forms.model import (
    ARGUMENT,
    Field,
    Form,
    Kind,
    Target,
    Values,
    project_field,
    subject,
)
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.projects import project_of

_ACTION: Final = "network.change"
_RULES: Final = (
    "One per line: tcp/443, udp/10-20, icmp, vrrp, esp or any, optionally with '{}' and a CIDR, group or network."
)


def _list(name: str, label: str, option: str, hint: str = "One on each line.", **more: Any) -> Field:
    return Field(name, label, Kind.LIST, f"--{option}", f"--remove-{option}", body=name, help=hint, **more)


def _text(name: str, label: str, kind: Kind = Kind.TEXT, **more: Any) -> Field:
    return Field(name, label, kind, f"--{name}", body=name, **more)


def _forms(kind: str, words: str, noun: str, path: str, *fields: Field) -> Iterator[Form]:
    """Yield the forms that create, edit and delete one kind of resource."""

    def current(scene: PageContext, values: Values) -> Values:
        name = values.get("name", "")
        found, own = scene.snapshot.networks.topology.find(kind, name), f"@{project_of(name)}"
        texts = {}
        for each in fields:
            value = getattr(found, each.name.replace("-", "_"))
            items = value if isinstance(value, tuple) else ["" if value is None else str(value)]
            texts[each.name] = "\n".join(item.removesuffix(own) for item in items)
        return texts

    route = f"/v1/{path}/{{name}}"
    yield Form(
        command=f"{words} create",
        button=f"Create {noun}",
        title=f"Create a {noun}",
        action=_ACTION,
        target=Target.NEW_OBJECT,
        route=f"PUT {route}",
        headers={"If-None-Match": "*"},
        fields=(
            project_field(_ACTION),
            Field("name", "Name", option=ARGUMENT, required=True, in_project=True),
            *fields,
        ),
        done=f"Created the {noun} {{name}}",
    )
    yield Form(
        command=f"{words} set",
        button="Edit",
        title=f"Edit the {noun} {{name}}",
        action=_ACTION,
        route=f"PATCH {route}",
        fields=(subject(), *(replace(each, empty="") for each in fields)),
        current=current,
        by_item=True,
        done=f"Saved the {noun} {{name}}",
    )
    yield Form(
        command=f"{words} delete",
        button="Delete",
        title=f"Delete the {noun} {{name}}",
        warning="This changes which traffic reaches the VMs that use it.",
        action=_ACTION,
        route=f"DELETE {route}",
        fields=(subject(),),
        done=f"Deleted the {noun} {{name}}",
    )


def _trial(verb: str, button: str, about: str, done: str) -> Form:
    return Form(
        command=f"network {verb}",
        button=button,
        title=f"{button} the pending network change",
        about=about,
        action=_ACTION,
        target=Target.NEW_OBJECT,
        route=f"POST /v1/topology/{verb}",
        fields=(replace(project_field(_ACTION), option="--project", query="project"),),
        done=done,
    )


NETWORK_FORMS: Final = (
    *_forms(
        *("network", "network", "network", "networks"),
        _text("subnet", "Subnet", required=True, help="For example 10.7.0.0/24."),
        _text("subnet6", "IPv6 prefix", help="A /64. It needs OVN and a router.", advanced=True),
        _text("backend", "Backend", Kind.CHOICE, choices=("auto", "ovn", "socket"), advanced=True),
        _text("mtu", "MTU", Kind.NUMBER, empty="1442", advanced=True),
        _list("dns", "DNS servers", "dns", advanced=True),
    ),
    *_forms(
        *("group", "network group", "security group", "security-groups"),
        _list("members", "Member VMs", "member"),
        # Split at its comma, "tcp/22, tcp/443 from office" would open port 22 to everybody.
        _list("allow", "Inbound rules", "allow", _RULES.format("from"), has_commas=True),
        _list("allow-out", "Outbound rules", "allow-out", _RULES.format("to"), empty="any", has_commas=True),
    ),
    *_forms(
        *("router", "network router", "router", "routers"),
        _list("networks", "Networks", "network", required=True),
        _text("address", "External address", help="For NAT, in CIDR form."),
        _text("via", "External gateway"),
        _text("address6", "External IPv6 address", help="In CIDR form.", advanced=True),
        _text("via6", "External IPv6 gateway", advanced=True),
        _text("uplink", "Uplink", empty="public", advanced=True),
    ),
    *_forms(
        *("floating", "network floating", "floating address", "floating-addresses"),
        _text("address", "External address", required=True),
        _text("to", "VM", required=True),
    ),
    *_forms(
        *("balancer", "network balancer", "load balancer", "load-balancers"),
        _text("address", "Address", required=True),
        _text("port", "Port", Kind.NUMBER, required=True),
        _text("protocol", "Protocol", Kind.CHOICE, choices=("tcp", "udp")),
        _text("member-port", "Port on the members", Kind.NUMBER, empty="the same"),
        _list("members", "Member VMs", "member"),
    ),
    _trial("confirm", "Confirm", "Check first that you can still reach your VMs.", "Confirmed the change"),
    _trial("revert", "Revert", "The previous configuration is restored at once.", "Reverted the change"),
)
