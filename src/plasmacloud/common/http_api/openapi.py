"""Makes the OpenAPI document that Litestar derives from the routes exact.

Litestar's body schemas omit constraints that the decoder enforces, and it does not know what the guards answer. Here
the schemas are replaced with those of msgspec, which decodes and encodes the bodies, and the guards' part is added.
"""

import copy
from collections import Counter
from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Any, Final, NamedTuple, Union, get_args, get_origin

import msgspec
from litestar import Litestar, Request, Response
from litestar.handlers import HTTPRouteHandler
from litestar.openapi.plugins import JsonRenderPlugin, YamlRenderPlugin
from litestar.response import ServerSentEvent
from litestar.routes import HTTPRoute

from plasmacloud.common.http_api.problems import MEDIA_TYPE, ProblemDocument

ACTION_OPT: Final = "action"
"""The key of a route's ``opt`` that names the permission it needs."""
NO_ACTION: Final = "open"
_REFERENCE: Final = "#/components/schemas/"
_JSON: Final = "application/json"
_SCHEMES: Final = {
    "bearer": {
        "type": "http",
        "scheme": "bearer",
        "description": "An access token or API token from IAM. A server without IAM takes its --token-file, if any.",
    },
    "certificate": {"type": "mutualTLS", "description": "A client certificate that the server's --client-ca signed."},
}

Json = dict[str, Any]


class Operation(NamedTuple):
    """One method of one route. ``path`` has the OpenAPI form, such as ``/v1/vms/{name}``."""

    method: str
    path: str
    handler: HTTPRouteHandler


def operations_of(app: Litestar) -> Iterator[Operation]:
    """Yield an application's route table, including the routes that its document omits."""
    for route in app.routes:
        if isinstance(route, HTTPRoute):
            for handler in route.route_handlers:
                for method in sorted(handler.http_methods - {"OPTIONS"}):
                    yield Operation(method, route.path_format or "/", handler)


def exact_document(app: Litestar, derived: Json) -> Json:
    """Return a corrected copy of the document that Litestar has derived for ``app``."""
    document = copy.deepcopy(derived)
    bodies: list[tuple[Json, Any]] = []
    for method, path, handler in operations_of(app):
        if (operation := document["paths"].get(path, {}).get(method.lower())) is not None:
            _add_refusals(operation, handler, guarded=bool(app.guards))
            bodies += _typed_bodies(operation, handler)
    alternatives = [_alternatives(kind) for _, kind in bodies]
    found, components = msgspec.json.schema_components(
        [each for kinds in alternatives for each in kinds], ref_template=_REFERENCE + "{name}"
    )
    schemas = iter(found)
    for (content, _), kinds in zip(bodies, alternatives, strict=True):
        options = [next(schemas) for _ in kinds]
        content["schema"] = options[0] if len(options) == 1 else {"anyOf": options}
    own = document["components"].get("schemas", {})
    components |= {name: own[name] for name in set(_references(document["paths"])) - components.keys()}
    names = _unique_names(list(components))
    titled = {names[name]: {**schema, "title": names[name]} for name, schema in components.items()}
    document["components"] = {"schemas": dict(sorted(titled.items())), "securitySchemes": _SCHEMES}
    return dict(_renamed(document, names))


def _add_refusals(operation: Json, handler: HTTPRouteHandler, *, guarded: bool) -> None:
    refusals = {403: "This call is not allowed (forbidden)"} if guarded else {}
    action = handler.opt.get(ACTION_OPT)
    if action != NO_ACTION and (guarded or action):
        operation["security"] = [{name: []} for name in _SCHEMES]
        operation |= {"x-plasma-action": action} if action else {}
        refusals[401] = "This call needs a token or a client certificate (unauthenticated)"
        refusals[403] = "This call is not allowed (forbidden)"
        refusals[503] = "The IAM data is too old (identities-stale), or awaits its review (access-suspended)"
    else:
        operation["security"] = []
    if "requestBody" in operation:
        refusals[413] = "The body is too large (invalid-request)"
    if any(parameter["in"] == "path" for parameter in operation.get("parameters", ())):
        refusals[404] = "The resource does not exist (not-found)"
    responses = operation["responses"]
    for status, description in refusals.items():
        responses.setdefault(str(status), {"description": description, "content": {MEDIA_TYPE: {}}})
    if handler.paths == {"/readyz"}:
        text = {"text/plain": {"schema": {"type": "string"}}}
        responses.setdefault("503", {"description": "Not ready; the body says why", "content": {}})["content"] |= text
    for status, response in responses.items():
        if status >= "400" and _JSON in response.get("content", {}) and int(status) not in (handler.responses or {}):
            response["content"] = {MEDIA_TYPE: {}}  # Litestar describes its own validation errors, which we replace.
    operation["responses"] = dict(sorted(responses.items()))


def _typed_bodies(operation: Json, handler: HTTPRouteHandler) -> Iterator[tuple[Json, Any]]:
    """Yield each JSON body of an operation with its Python type."""
    signature = handler.parsed_fn_signature
    request = operation.get("requestBody", {}).get("content", {}).get(_JSON)
    if request is not None and "data" in signature.parameters:
        yield request, signature.parameters["data"].raw
    returned = signature.return_type.raw
    if get_origin(returned) is Response:
        (returned,) = get_args(returned)
    for status, response in operation["responses"].items():
        declared, content = (handler.responses or {}).get(int(status)), response.get("content", {})
        if MEDIA_TYPE in content:
            yield content[MEDIA_TYPE], ProblemDocument
        elif returned is ServerSentEvent and declared is None:
            response["content"] = {"text/event-stream": {"schema": {"type": "string"}}}
        elif _JSON in content and returned is not Response:
            yield content[_JSON], returned if declared is None else declared.data_container


def _alternatives(kind: Any) -> tuple[Any, ...]:
    """Split a union, which msgspec refuses if it has several structs. None stands for the absence of a body."""
    union = get_origin(kind) in (Union, UnionType)
    return tuple(each for each in get_args(kind) if each is not NoneType) if union else (kind,)


def _unique_names(names: list[str]) -> dict[str, str]:
    """Shorten the ``package.module.Class`` that msgspec calls classes of one name to ``PackageClass``."""

    def short(name: str) -> str:
        parts = name.split(".")
        return parts[-3].title().replace("_", "") + parts[-1] if len(parts) > 2 else name

    taken = Counter(map(short, names))
    return {name: short(name) if taken[short(name)] == 1 else name.replace(".", "_") for name in names}


def _references(node: Any) -> Iterator[str]:
    if isinstance(node, dict) and isinstance(node.get("$ref"), str):
        yield node["$ref"].removeprefix(_REFERENCE)
    for child in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from _references(child)


def _renamed(node: Any, names: dict[str, str]) -> Any:
    """Rename the references. For generators, also state the type of enumerations, and end tuples by maxItems alone."""
    if isinstance(node, list):
        return [_renamed(each, names) for each in node]
    if not isinstance(node, dict):
        return node
    found = {key: _renamed(value, names) for key, value in node.items() if (key, value) != ("items", False)}
    if isinstance(found.get("$ref"), str):
        found["$ref"] = _REFERENCE + names[found["$ref"].removeprefix(_REFERENCE)]
    if isinstance(found.get("enum"), list) and all(isinstance(each, str) for each in found["enum"]):
        found.setdefault("type", "string")
    return found


class ExactJson(JsonRenderPlugin):
    """Serves the exact document as JSON."""

    _rendered = b""

    def render(self, request: Request[Any, Any, Any], openapi_schema: Json) -> bytes:
        self._rendered = self._rendered or super().render(request, exact_document(request.app, openapi_schema))
        return self._rendered


class ExactYaml(YamlRenderPlugin):
    """Serves the exact document as YAML."""

    _rendered = b""

    def render(self, request: Request[Any, Any, Any], openapi_schema: Json) -> bytes:
        self._rendered = self._rendered or super().render(request, exact_document(request.app, openapi_schema))
        return self._rendered
