from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class KeyValueColumns(_message.Message):
    __slots__ = ("keys", "mod_revisions", "values", "last_create_revision", "last_version")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    LAST_CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    LAST_VERSION_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    mod_revisions: _containers.RepeatedScalarFieldContainer[int]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    last_create_revision: int
    last_version: int
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., mod_revisions: _Optional[_Iterable[int]] = ..., values: _Optional[_Iterable[bytes]] = ..., last_create_revision: _Optional[int] = ..., last_version: _Optional[int] = ...) -> None: ...

class RevisionOnly(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class RangeColumns(_message.Message):
    __slots__ = ("header", "kvs", "more")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KVS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    header: RevisionOnly
    kvs: KeyValueColumns
    more: bool
    def __init__(self, header: _Optional[_Union[RevisionOnly, _Mapping]] = ..., kvs: _Optional[_Union[KeyValueColumns, _Mapping]] = ..., more: _Optional[bool] = ...) -> None: ...

class OperationColumns(_message.Message):
    __slots__ = ("range",)
    RANGE_FIELD_NUMBER: _ClassVar[int]
    range: RangeColumns
    def __init__(self, range: _Optional[_Union[RangeColumns, _Mapping]] = ...) -> None: ...

class TxnColumns(_message.Message):
    __slots__ = ("header", "responses")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    RESPONSES_FIELD_NUMBER: _ClassVar[int]
    header: RevisionOnly
    responses: OperationColumns
    def __init__(self, header: _Optional[_Union[RevisionOnly, _Mapping]] = ..., responses: _Optional[_Union[OperationColumns, _Mapping]] = ...) -> None: ...
