"""Our messages have the field numbers and types of etcd 3.6, whose descriptors are part of kube-apiserver 1.34."""

import mmap
import re
import zlib
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from plasmacloud.lab.targets.kubernetes.program import INSTALL_HINT, find_api_server
from plasmacloud.rpc.proto import auth_pb2, kv_pb2, rpc_pb2

OUR_OWN = 1000  # fields from this number on are not etcd's


def facts(messages: Iterable[Any], enums: Iterable[Any], prefix: str = "") -> Iterator[tuple[object, ...]]:
    for enum in enums:
        yield from ((prefix + enum.name, value.name, value.number) for value in enum.value)
    for message in messages:
        for field in message.field:
            if field.number < OUR_OWN:
                yield prefix + message.name, field.name, field.number, field.type, field.label, field.type_name
        yield from facts(message.nested_type, message.enum_type, f"{prefix}{message.name}.")


def test_status_response_has_the_field_numbers_of_etcd_3_6() -> None:
    fields = rpc_pb2.StatusResponse.DESCRIPTOR.fields_by_number
    assert [fields[number].name for number in (11, 12, 13)] == ["storageVersion", "dbSizeQuota", "downgradeInfo"]


def test_every_field_matches_the_descriptors_in_kube_apiserver() -> None:
    program = find_api_server() or pytest.skip(f"no kube-apiserver: {INSTALL_HINT}")
    theirs = {}
    with program.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
        for found in re.finditer(rb"\x1f\x8b\x08\0\0\0\0\0\x02\xff", data):  # gzip, as Go's generator writes it
            packed = zlib.decompressobj(31).decompress(data[found.start() : found.start() + 100_000])
            if packed.startswith((b"\n\trpc.proto", b"\n\x08kv.proto", b"\n\nauth.proto")):
                described = FileDescriptorProto.FromString(packed)
                theirs[described.package] = set(facts(described.message_type, described.enum_type))
    if not any(fact[0] == "DowngradeInfo" for fact in theirs.get("etcdserverpb", ())):
        pytest.skip("this kube-apiserver was not built with the client of etcd 3.6")
    for module in (rpc_pb2, kv_pb2, auth_pb2):
        ours = FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
        assert set(facts(ours.message_type, ours.enum_type)) <= theirs[ours.package]
