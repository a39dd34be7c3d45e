from quorate._proto import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WatchPosition(_message.Message):
    __slots__ = ("range", "revision", "key")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    range: int
    revision: int
    key: bytes
    def __init__(self, range: _Optional[int] = ..., revision: _Optional[int] = ..., key: _Optional[bytes] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("keyspace", "key", "prefix", "start", "end", "from_revision", "positions", "no_puts", "no_deletes", "previous", "tentative", "progress_interval_ms", "per_range")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    FROM_REVISION_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    NO_PUTS_FIELD_NUMBER: _ClassVar[int]
    NO_DELETES_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    TENTATIVE_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    PER_RANGE_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    prefix: bytes
    start: bytes
    end: bytes
    from_revision: int
    positions: _containers.RepeatedCompositeFieldContainer[WatchPosition]
    no_puts: bool
    no_deletes: bool
    previous: bool
    tentative: bool
    progress_interval_ms: int
    per_range: bool
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., from_revision: _Optional[int] = ..., positions: _Optional[_Iterable[_Union[WatchPosition, _Mapping]]] = ..., no_puts: bool = ..., no_deletes: bool = ..., previous: bool = ..., tentative: bool = ..., progress_interval_ms: _Optional[int] = ..., per_range: bool = ...) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("kind", "state", "entry", "siblings", "typed", "previous", "previous_omitted", "range", "dots")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        KIND_UNSPECIFIED: _ClassVar[WatchEvent.Kind]
        KIND_PUT: _ClassVar[WatchEvent.Kind]
        KIND_DELETE: _ClassVar[WatchEvent.Kind]
    KIND_UNSPECIFIED: WatchEvent.Kind
    KIND_PUT: WatchEvent.Kind
    KIND_DELETE: WatchEvent.Kind
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STATE_UNSPECIFIED: _ClassVar[WatchEvent.State]
        STATE_COMMITTED: _ClassVar[WatchEvent.State]
        STATE_TENTATIVE: _ClassVar[WatchEvent.State]
    STATE_UNSPECIFIED: WatchEvent.State
    STATE_COMMITTED: WatchEvent.State
    STATE_TENTATIVE: WatchEvent.State
    KIND_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    SIBLINGS_FIELD_NUMBER: _ClassVar[int]
    TYPED_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_OMITTED_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    DOTS_FIELD_NUMBER: _ClassVar[int]
    kind: WatchEvent.Kind
    state: WatchEvent.State
    entry: _kv_pb2.KeyValue
    siblings: _containers.RepeatedCompositeFieldContainer[_kv_pb2.KeyValue]
    typed: _kv_pb2.TypedValue
    previous: _kv_pb2.KeyValue
    previous_omitted: bool
    range: int
    dots: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, kind: _Optional[_Union[WatchEvent.Kind, str]] = ..., state: _Optional[_Union[WatchEvent.State, str]] = ..., entry: _Optional[_Union[_kv_pb2.KeyValue, _Mapping]] = ..., siblings: _Optional[_Iterable[_Union[_kv_pb2.KeyValue, _Mapping]]] = ..., typed: _Optional[_Union[_kv_pb2.TypedValue, _Mapping]] = ..., previous: _Optional[_Union[_kv_pb2.KeyValue, _Mapping]] = ..., previous_omitted: bool = ..., range: _Optional[int] = ..., dots: _Optional[_Iterable[str]] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("events", "positions", "complete_revision", "settled", "tentative_skipped")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_REVISION_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    TENTATIVE_SKIPPED_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[WatchEvent]
    positions: _containers.RepeatedCompositeFieldContainer[WatchPosition]
    complete_revision: int
    settled: _containers.RepeatedScalarFieldContainer[str]
    tentative_skipped: int
    def __init__(self, events: _Optional[_Iterable[_Union[WatchEvent, _Mapping]]] = ..., positions: _Optional[_Iterable[_Union[WatchPosition, _Mapping]]] = ..., complete_revision: _Optional[int] = ..., settled: _Optional[_Iterable[str]] = ..., tentative_skipped: _Optional[int] = ...) -> None: ...
