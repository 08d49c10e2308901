"""A validation error names its field and says what is allowed, in the terms of each interface."""

import asyncio
from typing import Annotated, Literal

import click
import httpx
import msgspec
import pytest
from litestar import post
from litestar.params import QueryParameter
from msgspec import Meta

from plasmacloud.base.validation import InvalidValue, convert, pattern
from plasmacloud.cli.common.field_names import name_option_in
from plasmacloud.common.http_api.application import make_application


class Disk(msgspec.Struct, forbid_unknown_fields=True):
    size_bytes: Annotated[int, Meta(ge=1 << 20)] = 1 << 20


class Wanted(msgspec.Struct, forbid_unknown_fields=True):
    name: Annotated[str, Meta(pattern=pattern("^[a-z]+$", "lower-case letters"))]
    cpus: Annotated[int, Meta(ge=1, le=255)] | None = None
    memory_mib: Annotated[int, Meta(ge=16, le=1 << 20)] = 16
    lifetime_s: Annotated[float, Meta(gt=0, le=86_400 * 365)] = 1
    bus: Literal["scsi", "sata"] = "scsi"
    tags: Annotated[tuple[Annotated[str, Meta(max_length=3)], ...], Meta(max_length=2)] = ()
    disks: dict[Annotated[str, Meta(min_length=2)], Disk] = {}

    def __post_init__(self) -> None:
        if self.name == "root":
            raise ValueError("That name is reserved")


@pytest.mark.parametrize(
    ("given", "message", "for_people"),
    [
        ({"cpus": 0}, "cpus must be a whole number from 1 to 255", ""),
        ({"cpus": "two"}, "cpus must be a whole number from 1 to 255", ""),
        ({"name": "A"}, "name must be lower-case letters", ""),
        ({"bus": "ide"}, "bus must be one of sata, scsi", ""),
        ({"tags": ["a"] * 3}, "tags must be a list of at most 2 items", ""),
        ({"tags": ["long"]}, "tags must have items that are text of at most 3 characters", ""),
        ({"disks": {"a": {}}}, "disks must have names that are text of at least 2 characters", ""),
        ({"cpu": 1}, "cpu is not a known field", ""),
        ({"name": "root"}, "is not valid: that name is reserved", ""),
        ({"memory_mib": 1}, "memory_mib must be a whole number from 16 to 1048576", "a size from 16MiB to 1TiB"),
        (
            {"lifetime_s": 1e12},
            "lifetime_s must be a number above 0 and of at most 31536000",
            "a duration above 0s and of at most 365d",
        ),
        (
            {"disks": {"data": {"size_bytes": 1}}},
            "disks.size_bytes must be a whole number of at least 1048576",
            "a size of at least 1MiB",
        ),
    ],
)
def test_an_error_says_what_the_type_allows(given: dict[str, object], message: str, for_people: str) -> None:
    with pytest.raises(InvalidValue) as caught:
        convert({"name": "a"} | given, Wanted)
    assert str(caught.value) == message
    assert caught.value.rule.endswith(for_people)


@pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
def test_an_api_names_the_field_of_a_body_or_a_query_as_the_request_does() -> None:
    @post("/")
    async def create(data: Wanted, trial_s: Annotated[int, QueryParameter(name="trial", le=60)] = 0) -> None: ...

    app = make_application(title="", description="", routes=[create], values={}, max_body_bytes=1000)

    def refusal(path: str, body: object) -> tuple[object, ...]:
        async def send() -> httpx.Response:
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1:1") as http:
                return await http.post(path, json=body)

        problem = asyncio.run(send()).json()
        assert problem["status"] == 400
        return problem["detail"], problem.get("field"), problem.get("rule")

    assert refusal("/", {"name": "a", "memory_mib": 1})[1:] == ("memory_mib", "must be a size from 16MiB to 1TiB")
    assert refusal("/", {})[:2] == ("name is missing", "name")
    assert refusal("/?trial=61", {"name": "a"})[:2] == ("trial must be a whole number of at most 60", "trial")
    assert refusal("/", [])[0] == refusal("/", None)[0] == "the request needs a JSON object as its body"
    assert refusal("/", {"name": "root"})[0] == "the request is not valid: that name is reserved"


@pytest.mark.parametrize(
    ("field", "name"), [("memory_mib", "--memory"), ("add.tags", "--tag"), ("name", "NAME"), ("other_s", "other_s")]
)
def test_a_command_names_its_own_option(field: str, name: str) -> None:
    parameters = [click.Option(["-m", "--memory"]), click.Option(["--tag"]), click.Argument(["name"])]
    with click.Context(click.Command("create", params=parameters)):
        name_option_in(error := InvalidValue(field, "is wrong"))
    assert str(error) == f"{name} is wrong"
