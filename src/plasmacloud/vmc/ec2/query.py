"""The wire format of the EC2 query API: form parameters in, XML out. No I/O."""

import re
import time
from collections.abc import Mapping
from typing import Any, Final, Literal, TypeVar
from urllib.parse import parse_qsl

import msgspec

from plasmacloud.common.s3_protocol.documents import escape
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid

VERSION: Final = "2016-11-15"

Document = dict[str, Any]
"""The content of an XML element. A list becomes ``item`` elements, and None is left out."""
Off = Literal["false"]
"""A switch for a feature that does not exist here, which clients may send as long as it is off."""

_MAX_PARAMETERS: Final = 2000
_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9]{0,63}(\.([A-Za-z][A-Za-z0-9]{0,63}|[0-9]{1,4})){0,8}")
_NOT_XML: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_FIELD_ERROR: Final = re.compile(r"Object (contains unknown|missing required) field `(.*)`")
_HEADER: Final = '<?xml version="1.0" encoding="UTF-8"?>\n'


class Parameters(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="pascal"):
    """The parameters of an action, or a nested part of them. A parameter that is not a field is refused."""


P = TypeVar("P", bound=Parameters)


def parse_form(body: bytes) -> dict[str, str]:
    """Decode a request body. Raises `Ec2Error`."""
    try:
        pairs = parse_qsl(body.decode(), keep_blank_values=True, errors="strict", max_num_fields=_MAX_PARAMETERS)
    except ValueError as error:
        raise Ec2Error("MalformedQueryString", f"the body is not a valid form: {error}") from None
    form: dict[str, str] = {}
    for name, value in pairs:
        if name in form or not _NAME.fullmatch(name):
            raise Ec2Error("MalformedQueryString", f"the parameter name {name[:80]!r} is invalid or repeated")
        if _NOT_XML.search(value):
            raise invalid(f"{name} contains a control character")
        form[name] = value
    return form


def parse_parameters(form: Mapping[str, str], kind: type[P]) -> P:
    """Convert parameters such as ``Filter.1.Value.2`` to a structure. Raises `Ec2Error`, which names the parameter."""
    tree: dict[str, Any] = {}
    for name, value in sorted(form.items()):
        *parents, leaf = name.split(".")
        node = tree
        for part in parents:
            node = node.setdefault(part, {})
            if not isinstance(node, dict):
                raise Ec2Error("MalformedQueryString", f"{name} is part of a parameter that has a value of its own")
        node[leaf] = value
    try:
        return msgspec.convert(_with_lists(tree), kind, strict=False)
    except msgspec.ValidationError as error:
        problem, _, path = str(error).rpartition(" - at `$.")
        problem, path = (problem, path.removesuffix("`")) if problem else (path, "")
        path = re.sub(r"\[(\d+)]", lambda index: f".{int(index[1]) + 1}", path)
        if found := _FIELD_ERROR.fullmatch(problem):
            name = f"{path}.{found[2]}".lstrip(".")
            if found[1] == "contains unknown":
                raise Ec2Error("UnknownParameter", f"the parameter {name} is not supported") from None
            raise Ec2Error("MissingParameter", f"the parameter {name} is required") from None
        problem = problem.replace("Invalid enum value", "this server does not support the value")
        raise invalid(f"{path}: {problem}") from None


def _with_lists(node: Any) -> Any:
    if not isinstance(node, dict):
        return node
    if node and all(map(str.isdigit, node)):
        return [_with_lists(node[index]) for index in sorted(node, key=int)]
    return {name: _with_lists(child) for name, child in node.items()}


def text_of(value: object) -> str:
    """Return a simple value as it is written in XML and compared by filters."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def timestamp(unix_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(unix_s))


def render_response(action: str, request_id: str, content: Document) -> bytes:
    root, namespace = f"{action}Response", f"http://ec2.amazonaws.com/doc/{VERSION}/"
    elements = _elements({"requestId": request_id, **content})
    return f'{_HEADER}<{root} xmlns="{namespace}">{elements}</{root}>'.encode(errors="replace")


def render_identity(project: str, user: str, request_id: str) -> bytes:
    """Answer STS's GetCallerIdentity, from which Ansible learns the owner of security groups."""
    result = {"Account": project, "UserId": user, "Arn": f"arn:aws:iam::{project}:user/{user}"}
    content = {"GetCallerIdentityResult": result, "ResponseMetadata": {"RequestId": request_id}}
    return (_HEADER + _elements({"GetCallerIdentityResponse": content})).encode(errors="replace")


def render_error(error: Ec2Error, request_id: str) -> bytes:
    errors = {"Error": {"Code": error.code, "Message": str(error)}}
    return (_HEADER + _elements({"Response": {"Errors": errors, "RequestID": request_id}})).encode(errors="replace")


def _elements(value: object) -> str:
    if isinstance(value, dict):
        return "".join(f"<{name}>{_elements(child)}</{name}>" for name, child in value.items() if child is not None)
    if isinstance(value, list):
        return "".join(f"<item>{_elements(item)}</item>" for item in value)
    return escape(_NOT_XML.sub("\ufffd", text_of(value)))
