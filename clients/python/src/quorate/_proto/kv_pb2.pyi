from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Level(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEVEL_UNSPECIFIED: _ClassVar[Level]
    LEVEL_LINEARIZABLE: _ClassVar[Level]
    LEVEL_BOUNDED: _ClassVar[Level]
    LEVEL_SESSION: _ClassVar[Level]
    LEVEL_STALE: _ClassVar[Level]
    LEVEL_EVENTUAL: _ClassVar[Level]

class Copies(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COPIES_UNSPECIFIED: _ClassVar[Copies]
    COPIES_ONE: _ClassVar[Copies]
    COPIES_QUORUM: _ClassVar[Copies]
    COPIES_LOCAL_QUORUM: _ClassVar[Copies]
    COPIES_ALL: _ClassVar[Copies]
    COPIES_COUNT: _ClassVar[Copies]
    COPIES_LOCAL: _ClassVar[Copies]

class Ack(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACK_DISK: _ClassVar[Ack]
    ACK_MEMORY: _ClassVar[Ack]

class ClientClock(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLIENT_CLOCK_UNSPECIFIED: _ClassVar[ClientClock]
    CLIENT_CLOCK_ESTIMATED: _ClassVar[ClientClock]
    CLIENT_CLOCK_CORRECTED: _ClassVar[ClientClock]

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_UNSPECIFIED: _ClassVar[Role]
    ROLE_LEADER: _ClassVar[Role]
    ROLE_FOLLOWER: _ClassVar[Role]
    ROLE_PRIMARY: _ClassVar[Role]
    ROLE_STAND_IN: _ClassVar[Role]
LEVEL_UNSPECIFIED: Level
LEVEL_LINEARIZABLE: Level
LEVEL_BOUNDED: Level
LEVEL_SESSION: Level
LEVEL_STALE: Level
LEVEL_EVENTUAL: Level
COPIES_UNSPECIFIED: Copies
COPIES_ONE: Copies
COPIES_QUORUM: Copies
COPIES_LOCAL_QUORUM: Copies
COPIES_ALL: Copies
COPIES_COUNT: Copies
COPIES_LOCAL: Copies
ACK_DISK: Ack
ACK_MEMORY: Ack
CLIENT_CLOCK_UNSPECIFIED: ClientClock
CLIENT_CLOCK_ESTIMATED: ClientClock
CLIENT_CLOCK_CORRECTED: ClientClock
ROLE_UNSPECIFIED: Role
ROLE_LEADER: Role
ROLE_FOLLOWER: Role
ROLE_PRIMARY: Role
ROLE_STAND_IN: Role

class Rung(_message.Message):
    __slots__ = ("level", "staleness_max_ms", "copies", "copies_count", "strict", "ack", "budget_ms")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    STALENESS_MAX_MS_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    COPIES_COUNT_FIELD_NUMBER: _ClassVar[int]
    STRICT_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    BUDGET_MS_FIELD_NUMBER: _ClassVar[int]
    level: Level
    staleness_max_ms: int
    copies: Copies
    copies_count: int
    strict: bool
    ack: Ack
    budget_ms: int
    def __init__(self, level: _Optional[_Union[Level, str]] = ..., staleness_max_ms: _Optional[int] = ..., copies: _Optional[_Union[Copies, str]] = ..., copies_count: _Optional[int] = ..., strict: bool = ..., ack: _Optional[_Union[Ack, str]] = ..., budget_ms: _Optional[int] = ...) -> None: ...

class Consistency(_message.Message):
    __slots__ = ("rungs", "session_token", "fence", "best_available", "no_session")
    RUNGS_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    BEST_AVAILABLE_FIELD_NUMBER: _ClassVar[int]
    NO_SESSION_FIELD_NUMBER: _ClassVar[int]
    rungs: _containers.RepeatedCompositeFieldContainer[Rung]
    session_token: bytes
    fence: bool
    best_available: bool
    no_session: bool
    def __init__(self, rungs: _Optional[_Iterable[_Union[Rung, _Mapping]]] = ..., session_token: _Optional[bytes] = ..., fence: bool = ..., best_available: bool = ..., no_session: bool = ...) -> None: ...

class RequestId(_message.Message):
    __slots__ = ("client", "sequence", "first_tried", "retry_age_us", "clock")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_TRIED_FIELD_NUMBER: _ClassVar[int]
    RETRY_AGE_US_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    client: int
    sequence: int
    first_tried: int
    retry_age_us: int
    clock: ClientClock
    def __init__(self, client: _Optional[int] = ..., sequence: _Optional[int] = ..., first_tried: _Optional[int] = ..., retry_age_us: _Optional[int] = ..., clock: _Optional[_Union[ClientClock, str]] = ...) -> None: ...

class Micros(_message.Message):
    __slots__ = ("queue", "consensus", "disk", "total")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    CONSENSUS_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    queue: int
    consensus: int
    disk: int
    total: int
    def __init__(self, queue: _Optional[int] = ..., consensus: _Optional[int] = ..., disk: _Optional[int] = ..., total: _Optional[int] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("level", "rung", "node", "role", "replicas", "stand_ins", "revision", "context", "staleness_ms", "tentative", "siblings", "replaced_unseen", "replayed", "micros", "range", "session_token", "failed", "session_missing", "visible_after_us", "region", "distance_us", "by_lease", "fallback", "ignored")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    RUNG_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    STAND_INS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    TENTATIVE_FIELD_NUMBER: _ClassVar[int]
    SIBLINGS_FIELD_NUMBER: _ClassVar[int]
    REPLACED_UNSEEN_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    MICROS_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    SESSION_MISSING_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    DISTANCE_US_FIELD_NUMBER: _ClassVar[int]
    BY_LEASE_FIELD_NUMBER: _ClassVar[int]
    FALLBACK_FIELD_NUMBER: _ClassVar[int]
    IGNORED_FIELD_NUMBER: _ClassVar[int]
    level: Rung
    rung: int
    node: int
    role: Role
    replicas: _containers.RepeatedScalarFieldContainer[int]
    stand_ins: _containers.RepeatedScalarFieldContainer[int]
    revision: int
    context: bytes
    staleness_ms: int
    tentative: bool
    siblings: int
    replaced_unseen: int
    replayed: bool
    micros: Micros
    range: int
    session_token: bytes
    failed: _containers.RepeatedScalarFieldContainer[str]
    session_missing: str
    visible_after_us: int
    region: str
    distance_us: int
    by_lease: bool
    fallback: str
    ignored: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, level: _Optional[_Union[Rung, _Mapping]] = ..., rung: _Optional[int] = ..., node: _Optional[int] = ..., role: _Optional[_Union[Role, str]] = ..., replicas: _Optional[_Iterable[int]] = ..., stand_ins: _Optional[_Iterable[int]] = ..., revision: _Optional[int] = ..., context: _Optional[bytes] = ..., staleness_ms: _Optional[int] = ..., tentative: bool = ..., siblings: _Optional[int] = ..., replaced_unseen: _Optional[int] = ..., replayed: bool = ..., micros: _Optional[_Union[Micros, _Mapping]] = ..., range: _Optional[int] = ..., session_token: _Optional[bytes] = ..., failed: _Optional[_Iterable[str]] = ..., session_missing: _Optional[str] = ..., visible_after_us: _Optional[int] = ..., region: _Optional[str] = ..., distance_us: _Optional[int] = ..., by_lease: bool = ..., fallback: _Optional[str] = ..., ignored: _Optional[_Iterable[str]] = ...) -> None: ...

class KeyValue(_message.Message):
    __slots__ = ("key", "value", "revision", "expires_at", "dot", "siblings", "typed", "lease")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    SIBLINGS_FIELD_NUMBER: _ClassVar[int]
    TYPED_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    revision: int
    expires_at: int
    dot: str
    siblings: int
    typed: TypedValue
    lease: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., expires_at: _Optional[int] = ..., dot: _Optional[str] = ..., siblings: _Optional[int] = ..., typed: _Optional[_Union[TypedValue, _Mapping]] = ..., lease: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("keyspace", "key", "consistency", "at_revision", "with_lease")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    AT_REVISION_FIELD_NUMBER: _ClassVar[int]
    WITH_LEASE_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    consistency: Consistency
    at_revision: int
    with_lease: bool
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., at_revision: _Optional[int] = ..., with_lease: bool = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("found", "entry", "siblings", "receipt", "typed", "partial", "parts_expire_at", "read_at", "lease")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    SIBLINGS_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    TYPED_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    PARTS_EXPIRE_AT_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    found: bool
    entry: KeyValue
    siblings: _containers.RepeatedCompositeFieldContainer[KeyValue]
    receipt: Receipt
    typed: TypedValue
    partial: bool
    parts_expire_at: _containers.RepeatedScalarFieldContainer[int]
    read_at: int
    lease: int
    def __init__(self, found: bool = ..., entry: _Optional[_Union[KeyValue, _Mapping]] = ..., siblings: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., typed: _Optional[_Union[TypedValue, _Mapping]] = ..., partial: bool = ..., parts_expire_at: _Optional[_Iterable[int]] = ..., read_at: _Optional[int] = ..., lease: _Optional[int] = ...) -> None: ...

class TypedValue(_message.Message):
    __slots__ = ("counter", "set", "map")
    class Set(_message.Message):
        __slots__ = ("elements",)
        ELEMENTS_FIELD_NUMBER: _ClassVar[int]
        elements: _containers.RepeatedScalarFieldContainer[bytes]
        def __init__(self, elements: _Optional[_Iterable[bytes]] = ...) -> None: ...
    class Map(_message.Message):
        __slots__ = ("fields",)
        FIELDS_FIELD_NUMBER: _ClassVar[int]
        fields: _containers.RepeatedCompositeFieldContainer[TypedValue.Field]
        def __init__(self, fields: _Optional[_Iterable[_Union[TypedValue.Field, _Mapping]]] = ...) -> None: ...
    class Field(_message.Message):
        __slots__ = ("name", "values", "counter", "elements", "fields")
        NAME_FIELD_NUMBER: _ClassVar[int]
        VALUES_FIELD_NUMBER: _ClassVar[int]
        COUNTER_FIELD_NUMBER: _ClassVar[int]
        ELEMENTS_FIELD_NUMBER: _ClassVar[int]
        FIELDS_FIELD_NUMBER: _ClassVar[int]
        name: bytes
        values: _containers.RepeatedScalarFieldContainer[bytes]
        counter: int
        elements: _containers.RepeatedScalarFieldContainer[bytes]
        fields: _containers.RepeatedCompositeFieldContainer[TypedValue.Field]
        def __init__(self, name: _Optional[bytes] = ..., values: _Optional[_Iterable[bytes]] = ..., counter: _Optional[int] = ..., elements: _Optional[_Iterable[bytes]] = ..., fields: _Optional[_Iterable[_Union[TypedValue.Field, _Mapping]]] = ...) -> None: ...
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    counter: int
    set: TypedValue.Set
    map: TypedValue.Map
    def __init__(self, counter: _Optional[int] = ..., set: _Optional[_Union[TypedValue.Set, _Mapping]] = ..., map: _Optional[_Union[TypedValue.Map, _Mapping]] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("keyspace", "key", "value", "consistency", "ttl_ms", "request_id", "context", "lease", "keep_ttl", "expires_at")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    value: bytes
    consistency: Consistency
    ttl_ms: int
    request_id: RequestId
    context: bytes
    lease: int
    keep_ttl: bool
    expires_at: int
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., ttl_ms: _Optional[int] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., context: _Optional[bytes] = ..., lease: _Optional[int] = ..., keep_ttl: bool = ..., expires_at: _Optional[int] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("revision", "receipt", "dot")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    revision: int
    receipt: Receipt
    dot: str
    def __init__(self, revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., dot: _Optional[str] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("keyspace", "key", "consistency", "if_revision", "prefix", "page_token", "request_id", "context")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    consistency: Consistency
    if_revision: int
    prefix: bool
    page_token: bytes
    request_id: RequestId
    context: bytes
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., if_revision: _Optional[int] = ..., prefix: bool = ..., page_token: _Optional[bytes] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., context: _Optional[bytes] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("deleted", "revision", "next_page_token", "receipt", "dot")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    revision: int
    next_page_token: bytes
    receipt: Receipt
    dot: str
    def __init__(self, deleted: _Optional[int] = ..., revision: _Optional[int] = ..., next_page_token: _Optional[bytes] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., dot: _Optional[str] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("put", "put_latest", "delete", "increment", "add", "remove", "fields")
    class Elements(_message.Message):
        __slots__ = ("elements",)
        ELEMENTS_FIELD_NUMBER: _ClassVar[int]
        elements: _containers.RepeatedScalarFieldContainer[bytes]
        def __init__(self, elements: _Optional[_Iterable[bytes]] = ...) -> None: ...
    class Field(_message.Message):
        __slots__ = ("name", "change")
        NAME_FIELD_NUMBER: _ClassVar[int]
        CHANGE_FIELD_NUMBER: _ClassVar[int]
        name: bytes
        change: Change
        def __init__(self, name: _Optional[bytes] = ..., change: _Optional[_Union[Change, _Mapping]] = ...) -> None: ...
    class Fields(_message.Message):
        __slots__ = ("fields",)
        FIELDS_FIELD_NUMBER: _ClassVar[int]
        fields: _containers.RepeatedCompositeFieldContainer[Change.Field]
        def __init__(self, fields: _Optional[_Iterable[_Union[Change.Field, _Mapping]]] = ...) -> None: ...
    PUT_FIELD_NUMBER: _ClassVar[int]
    PUT_LATEST_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    put: bytes
    put_latest: bytes
    delete: bool
    increment: int
    add: Change.Elements
    remove: Change.Elements
    fields: Change.Fields
    def __init__(self, put: _Optional[bytes] = ..., put_latest: _Optional[bytes] = ..., delete: bool = ..., increment: _Optional[int] = ..., add: _Optional[_Union[Change.Elements, _Mapping]] = ..., remove: _Optional[_Union[Change.Elements, _Mapping]] = ..., fields: _Optional[_Union[Change.Fields, _Mapping]] = ...) -> None: ...

class UpdateRequest(_message.Message):
    __slots__ = ("keyspace", "key", "change", "consistency", "context", "request_id", "ttl_ms")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    change: Change
    consistency: Consistency
    context: bytes
    request_id: RequestId
    ttl_ms: int
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., change: _Optional[_Union[Change, _Mapping]] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., context: _Optional[bytes] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class UpdateResponse(_message.Message):
    __slots__ = ("typed", "receipt", "dot")
    TYPED_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    DOT_FIELD_NUMBER: _ClassVar[int]
    typed: TypedValue
    receipt: Receipt
    dot: str
    def __init__(self, typed: _Optional[_Union[TypedValue, _Mapping]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., dot: _Optional[str] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("keyspace", "prefix", "start", "end", "reverse", "keys_only", "limit", "bytes_max", "at_revision", "page_token", "consistency", "snapshot_with", "delimiter")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    AT_REVISION_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_WITH_FIELD_NUMBER: _ClassVar[int]
    DELIMITER_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    prefix: bytes
    start: bytes
    end: bytes
    reverse: bool
    keys_only: bool
    limit: int
    bytes_max: int
    at_revision: int
    page_token: bytes
    consistency: Consistency
    snapshot_with: _containers.RepeatedCompositeFieldContainer[KeyspaceInterval]
    delimiter: bytes
    def __init__(self, keyspace: _Optional[str] = ..., prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., reverse: bool = ..., keys_only: bool = ..., limit: _Optional[int] = ..., bytes_max: _Optional[int] = ..., at_revision: _Optional[int] = ..., page_token: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., snapshot_with: _Optional[_Iterable[_Union[KeyspaceInterval, _Mapping]]] = ..., delimiter: _Optional[bytes] = ...) -> None: ...

class KeyspaceInterval(_message.Message):
    __slots__ = ("keyspace", "start", "end")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    start: bytes
    end: bytes
    def __init__(self, keyspace: _Optional[str] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ("entries", "next_page_token", "at_revision", "receipt", "keyspace_incarnation", "is_restored", "prefixes")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    AT_REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    IS_RESTORED_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[KeyValue]
    next_page_token: bytes
    at_revision: int
    receipt: Receipt
    keyspace_incarnation: int
    is_restored: bool
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, entries: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., next_page_token: _Optional[bytes] = ..., at_revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., keyspace_incarnation: _Optional[int] = ..., is_restored: bool = ..., prefixes: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Term(_message.Message):
    __slots__ = ("text", "number")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    text: bytes
    number: str
    def __init__(self, text: _Optional[bytes] = ..., number: _Optional[str] = ...) -> None: ...

class TermSpan(_message.Message):
    __slots__ = ("to",)
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    to: Term
    def __init__(self, to: _Optional[_Union[Term, _Mapping]] = ..., **kwargs) -> None: ...

class QueryRequest(_message.Message):
    __slots__ = ("keyspace", "index", "terms", "prefix", "start", "end", "keys_only", "limit", "bytes_max", "at_revision", "page_token", "consistency", "first_values", "index_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    AT_REVISION_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    FIRST_VALUES_FIELD_NUMBER: _ClassVar[int]
    INDEX_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    index: str
    terms: _containers.RepeatedCompositeFieldContainer[TermSpan]
    prefix: bytes
    start: bytes
    end: bytes
    keys_only: bool
    limit: int
    bytes_max: int
    at_revision: int
    page_token: bytes
    consistency: Consistency
    first_values: bool
    index_id: int
    def __init__(self, keyspace: _Optional[str] = ..., index: _Optional[str] = ..., terms: _Optional[_Iterable[_Union[TermSpan, _Mapping]]] = ..., prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., keys_only: bool = ..., limit: _Optional[int] = ..., bytes_max: _Optional[int] = ..., at_revision: _Optional[int] = ..., page_token: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., first_values: bool = ..., index_id: _Optional[int] = ...) -> None: ...

class QueryResponse(_message.Message):
    __slots__ = ("entries", "terms", "next_page_token", "at_revision", "receipt")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    AT_REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[KeyValue]
    terms: _containers.RepeatedCompositeFieldContainer[Term]
    next_page_token: bytes
    at_revision: int
    receipt: Receipt
    def __init__(self, entries: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., terms: _Optional[_Iterable[_Union[Term, _Mapping]]] = ..., next_page_token: _Optional[bytes] = ..., at_revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class AggregateRequest(_message.Message):
    __slots__ = ("keyspace", "group_by", "summarize", "prefix", "start", "end", "at_revision", "page_token", "consistency")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    GROUP_BY_FIELD_NUMBER: _ClassVar[int]
    SUMMARIZE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    AT_REVISION_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    group_by: _containers.RepeatedScalarFieldContainer[str]
    summarize: _containers.RepeatedScalarFieldContainer[str]
    prefix: bytes
    start: bytes
    end: bytes
    at_revision: int
    page_token: bytes
    consistency: Consistency
    def __init__(self, keyspace: _Optional[str] = ..., group_by: _Optional[_Iterable[str]] = ..., summarize: _Optional[_Iterable[str]] = ..., prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., at_revision: _Optional[int] = ..., page_token: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ...) -> None: ...

class Summary(_message.Message):
    __slots__ = ("count", "numbers", "sum", "min", "max")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    NUMBERS_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    MIN_FIELD_NUMBER: _ClassVar[int]
    MAX_FIELD_NUMBER: _ClassVar[int]
    count: int
    numbers: int
    sum: Term
    min: Term
    max: Term
    def __init__(self, count: _Optional[int] = ..., numbers: _Optional[int] = ..., sum: _Optional[_Union[Term, _Mapping]] = ..., min: _Optional[_Union[Term, _Mapping]] = ..., max: _Optional[_Union[Term, _Mapping]] = ...) -> None: ...

class Group(_message.Message):
    __slots__ = ("terms", "keys", "summaries")
    TERMS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SUMMARIES_FIELD_NUMBER: _ClassVar[int]
    terms: _containers.RepeatedCompositeFieldContainer[Term]
    keys: int
    summaries: _containers.RepeatedCompositeFieldContainer[Summary]
    def __init__(self, terms: _Optional[_Iterable[_Union[Term, _Mapping]]] = ..., keys: _Optional[int] = ..., summaries: _Optional[_Iterable[_Union[Summary, _Mapping]]] = ...) -> None: ...

class AggregateResponse(_message.Message):
    __slots__ = ("groups", "next_page_token", "at_revision", "receipt", "keys_with_siblings")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    AT_REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    KEYS_WITH_SIBLINGS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[Group]
    next_page_token: bytes
    at_revision: int
    receipt: Receipt
    keys_with_siblings: int
    def __init__(self, groups: _Optional[_Iterable[_Union[Group, _Mapping]]] = ..., next_page_token: _Optional[bytes] = ..., at_revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., keys_with_siblings: _Optional[int] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("put", "delete", "get")
    class Put(_message.Message):
        __slots__ = ("key", "value", "ttl_ms", "lease")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        TTL_MS_FIELD_NUMBER: _ClassVar[int]
        LEASE_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        value: bytes
        ttl_ms: int
        lease: int
        def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., lease: _Optional[int] = ...) -> None: ...
    class Delete(_message.Message):
        __slots__ = ("key",)
        KEY_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        def __init__(self, key: _Optional[bytes] = ...) -> None: ...
    class Get(_message.Message):
        __slots__ = ("key",)
        KEY_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        def __init__(self, key: _Optional[bytes] = ...) -> None: ...
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    put: Operation.Put
    delete: Operation.Delete
    get: Operation.Get
    def __init__(self, put: _Optional[_Union[Operation.Put, _Mapping]] = ..., delete: _Optional[_Union[Operation.Delete, _Mapping]] = ..., get: _Optional[_Union[Operation.Get, _Mapping]] = ...) -> None: ...

class OperationResult(_message.Message):
    __slots__ = ("found", "entry", "revision", "error")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    found: bool
    entry: KeyValue
    revision: int
    error: Error
    def __init__(self, found: bool = ..., entry: _Optional[_Union[KeyValue, _Mapping]] = ..., revision: _Optional[int] = ..., error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class BatchRequest(_message.Message):
    __slots__ = ("keyspace", "operations", "consistency", "request_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    consistency: Consistency
    request_id: RequestId
    def __init__(self, keyspace: _Optional[str] = ..., operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class BatchResponse(_message.Message):
    __slots__ = ("results", "receipt")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[OperationResult]
    receipt: Receipt
    def __init__(self, results: _Optional[_Iterable[_Union[OperationResult, _Mapping]]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class Expect(_message.Message):
    __slots__ = ("revision", "value", "absent", "present")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    PRESENT_FIELD_NUMBER: _ClassVar[int]
    revision: int
    value: bytes
    absent: bool
    present: bool
    def __init__(self, revision: _Optional[int] = ..., value: _Optional[bytes] = ..., absent: bool = ..., present: bool = ...) -> None: ...

class CompareAndSetRequest(_message.Message):
    __slots__ = ("keyspace", "key", "expect", "value", "ttl_ms", "consistency", "request_id", "lease", "keep_ttl", "expires_at")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    expect: Expect
    value: bytes
    ttl_ms: int
    consistency: Consistency
    request_id: RequestId
    lease: int
    keep_ttl: bool
    expires_at: int
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., expect: _Optional[_Union[Expect, _Mapping]] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., lease: _Optional[int] = ..., keep_ttl: bool = ..., expires_at: _Optional[int] = ...) -> None: ...

class CompareAndSetResponse(_message.Message):
    __slots__ = ("succeeded", "revision", "current", "receipt")
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    succeeded: bool
    revision: int
    current: KeyValue
    receipt: Receipt
    def __init__(self, succeeded: bool = ..., revision: _Optional[int] = ..., current: _Optional[_Union[KeyValue, _Mapping]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class TouchRequest(_message.Message):
    __slots__ = ("keyspace", "key", "ttl_ms", "consistency", "request_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    ttl_ms: int
    consistency: Consistency
    request_id: RequestId
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class TouchResponse(_message.Message):
    __slots__ = ("found", "revision", "receipt")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    found: bool
    revision: int
    receipt: Receipt
    def __init__(self, found: bool = ..., revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class Compare(_message.Message):
    __slots__ = ("key", "expect")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    expect: Expect
    def __init__(self, key: _Optional[bytes] = ..., expect: _Optional[_Union[Expect, _Mapping]] = ...) -> None: ...

class TxnRequest(_message.Message):
    __slots__ = ("keyspace", "compare", "then", "otherwise", "consistency", "request_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    COMPARE_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    compare: _containers.RepeatedCompositeFieldContainer[Compare]
    then: _containers.RepeatedCompositeFieldContainer[Operation]
    otherwise: _containers.RepeatedCompositeFieldContainer[Operation]
    consistency: Consistency
    request_id: RequestId
    def __init__(self, keyspace: _Optional[str] = ..., compare: _Optional[_Iterable[_Union[Compare, _Mapping]]] = ..., then: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class TxnResponse(_message.Message):
    __slots__ = ("succeeded", "results", "revision", "receipt")
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    succeeded: bool
    results: _containers.RepeatedCompositeFieldContainer[OperationResult]
    revision: int
    receipt: Receipt
    def __init__(self, succeeded: bool = ..., results: _Optional[_Iterable[_Union[OperationResult, _Mapping]]] = ..., revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class HistoryRequest(_message.Message):
    __slots__ = ("keyspace", "key", "limit", "consistency", "page_token")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    limit: int
    consistency: Consistency
    page_token: bytes
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., limit: _Optional[int] = ..., consistency: _Optional[_Union[Consistency, _Mapping]] = ..., page_token: _Optional[bytes] = ...) -> None: ...

class HistoryResponse(_message.Message):
    __slots__ = ("entries", "floor", "receipt", "next_page_token")
    class Entry(_message.Message):
        __slots__ = ("version", "deleted", "author")
        VERSION_FIELD_NUMBER: _ClassVar[int]
        DELETED_FIELD_NUMBER: _ClassVar[int]
        AUTHOR_FIELD_NUMBER: _ClassVar[int]
        version: KeyValue
        deleted: bool
        author: str
        def __init__(self, version: _Optional[_Union[KeyValue, _Mapping]] = ..., deleted: bool = ..., author: _Optional[str] = ...) -> None: ...
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[HistoryResponse.Entry]
    floor: int
    receipt: Receipt
    next_page_token: bytes
    def __init__(self, entries: _Optional[_Iterable[_Union[HistoryResponse.Entry, _Mapping]]] = ..., floor: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., next_page_token: _Optional[bytes] = ...) -> None: ...

class OutcomeRequest(_message.Message):
    __slots__ = ("handle",)
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    handle: str
    def __init__(self, handle: _Optional[str] = ...) -> None: ...

class OutcomeResponse(_message.Message):
    __slots__ = ("state", "revision", "succeeded", "receipt")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STATE_UNSPECIFIED: _ClassVar[OutcomeResponse.State]
        STATE_APPLIED: _ClassVar[OutcomeResponse.State]
        STATE_NOT_APPLIED: _ClassVar[OutcomeResponse.State]
        STATE_TOO_OLD: _ClassVar[OutcomeResponse.State]
    STATE_UNSPECIFIED: OutcomeResponse.State
    STATE_APPLIED: OutcomeResponse.State
    STATE_NOT_APPLIED: OutcomeResponse.State
    STATE_TOO_OLD: OutcomeResponse.State
    STATE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    state: OutcomeResponse.State
    revision: int
    succeeded: bool
    receipt: Receipt
    def __init__(self, state: _Optional[_Union[OutcomeResponse.State, str]] = ..., revision: _Optional[int] = ..., succeeded: bool = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class AwaitConvergedRequest(_message.Message):
    __slots__ = ("keyspace", "session_token", "key", "context")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    session_token: bytes
    key: bytes
    context: bytes
    def __init__(self, keyspace: _Optional[str] = ..., session_token: _Optional[bytes] = ..., key: _Optional[bytes] = ..., context: _Optional[bytes] = ...) -> None: ...

class AwaitConvergedResponse(_message.Message):
    __slots__ = ("receipt",)
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    receipt: Receipt
    def __init__(self, receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class LeaseGrantRequest(_message.Message):
    __slots__ = ("keyspace", "id", "ttl_ms", "request_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    id: int
    ttl_ms: int
    request_id: RequestId
    def __init__(self, keyspace: _Optional[str] = ..., id: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class LeaseGrantResponse(_message.Message):
    __slots__ = ("id", "ttl_ms", "revision", "receipt")
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    id: int
    ttl_ms: int
    revision: int
    receipt: Receipt
    def __init__(self, id: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class LeaseKeepAliveRequest(_message.Message):
    __slots__ = ("keyspace", "ids")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, keyspace: _Optional[str] = ..., ids: _Optional[_Iterable[int]] = ...) -> None: ...

class LeaseKeepAliveResponse(_message.Message):
    __slots__ = ("kept", "receipt")
    KEPT_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    kept: _containers.RepeatedCompositeFieldContainer[LeaseKept]
    receipt: Receipt
    def __init__(self, kept: _Optional[_Iterable[_Union[LeaseKept, _Mapping]]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class LeaseKept(_message.Message):
    __slots__ = ("id", "ttl_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    id: int
    ttl_ms: int
    def __init__(self, id: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class LeaseRevokeRequest(_message.Message):
    __slots__ = ("keyspace", "id", "request_id")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    id: int
    request_id: RequestId
    def __init__(self, keyspace: _Optional[str] = ..., id: _Optional[int] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class LeaseRevokeResponse(_message.Message):
    __slots__ = ("deleted", "revision", "receipt")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    revision: int
    receipt: Receipt
    def __init__(self, deleted: _Optional[int] = ..., revision: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ...) -> None: ...

class LeaseShowRequest(_message.Message):
    __slots__ = ("keyspace", "id", "keys", "range", "granted", "named", "all")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    NAMED_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    id: int
    keys: bool
    range: int
    granted: int
    named: _containers.RepeatedCompositeFieldContainer[LeaseNamed]
    all: bool
    def __init__(self, keyspace: _Optional[str] = ..., id: _Optional[int] = ..., keys: bool = ..., range: _Optional[int] = ..., granted: _Optional[int] = ..., named: _Optional[_Iterable[_Union[LeaseNamed, _Mapping]]] = ..., all: bool = ...) -> None: ...

class LeaseHeld(_message.Message):
    __slots__ = ("id", "granted", "ttl_ms", "keys")
    ID_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    id: int
    granted: int
    ttl_ms: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, id: _Optional[int] = ..., granted: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class LeaseNamed(_message.Message):
    __slots__ = ("id", "granted")
    ID_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    id: int
    granted: int
    def __init__(self, id: _Optional[int] = ..., granted: _Optional[int] = ...) -> None: ...

class LeaseShowResponse(_message.Message):
    __slots__ = ("id", "ttl_ms", "remaining_ms", "granted", "keys", "receipt", "over", "held", "next", "all", "owner")
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_MS_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    id: int
    ttl_ms: int
    remaining_ms: int
    granted: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    receipt: Receipt
    over: _containers.RepeatedCompositeFieldContainer[LeaseNamed]
    held: _containers.RepeatedCompositeFieldContainer[LeaseHeld]
    next: int
    all: bool
    owner: int
    def __init__(self, id: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., remaining_ms: _Optional[int] = ..., granted: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., over: _Optional[_Iterable[_Union[LeaseNamed, _Mapping]]] = ..., held: _Optional[_Iterable[_Union[LeaseHeld, _Mapping]]] = ..., next: _Optional[int] = ..., all: bool = ..., owner: _Optional[int] = ...) -> None: ...

class PipelineRequest(_message.Message):
    __slots__ = ("id", "get", "put", "delete", "scan", "batch", "compare_and_set", "txn", "history", "outcome", "update", "await_converged", "lease_grant", "lease_keep_alive", "lease_revoke", "lease_show", "query", "aggregate", "touch", "timeout_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    COMPARE_AND_SET_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    AWAIT_CONVERGED_FIELD_NUMBER: _ClassVar[int]
    LEASE_GRANT_FIELD_NUMBER: _ClassVar[int]
    LEASE_KEEP_ALIVE_FIELD_NUMBER: _ClassVar[int]
    LEASE_REVOKE_FIELD_NUMBER: _ClassVar[int]
    LEASE_SHOW_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    AGGREGATE_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    id: int
    get: GetRequest
    put: PutRequest
    delete: DeleteRequest
    scan: ScanRequest
    batch: BatchRequest
    compare_and_set: CompareAndSetRequest
    txn: TxnRequest
    history: HistoryRequest
    outcome: OutcomeRequest
    update: UpdateRequest
    await_converged: AwaitConvergedRequest
    lease_grant: LeaseGrantRequest
    lease_keep_alive: LeaseKeepAliveRequest
    lease_revoke: LeaseRevokeRequest
    lease_show: LeaseShowRequest
    query: QueryRequest
    aggregate: AggregateRequest
    touch: TouchRequest
    timeout_ms: int
    def __init__(self, id: _Optional[int] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., scan: _Optional[_Union[ScanRequest, _Mapping]] = ..., batch: _Optional[_Union[BatchRequest, _Mapping]] = ..., compare_and_set: _Optional[_Union[CompareAndSetRequest, _Mapping]] = ..., txn: _Optional[_Union[TxnRequest, _Mapping]] = ..., history: _Optional[_Union[HistoryRequest, _Mapping]] = ..., outcome: _Optional[_Union[OutcomeRequest, _Mapping]] = ..., update: _Optional[_Union[UpdateRequest, _Mapping]] = ..., await_converged: _Optional[_Union[AwaitConvergedRequest, _Mapping]] = ..., lease_grant: _Optional[_Union[LeaseGrantRequest, _Mapping]] = ..., lease_keep_alive: _Optional[_Union[LeaseKeepAliveRequest, _Mapping]] = ..., lease_revoke: _Optional[_Union[LeaseRevokeRequest, _Mapping]] = ..., lease_show: _Optional[_Union[LeaseShowRequest, _Mapping]] = ..., query: _Optional[_Union[QueryRequest, _Mapping]] = ..., aggregate: _Optional[_Union[AggregateRequest, _Mapping]] = ..., touch: _Optional[_Union[TouchRequest, _Mapping]] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class PipelineResponse(_message.Message):
    __slots__ = ("id", "get", "put", "delete", "scan", "batch", "compare_and_set", "txn", "history", "outcome", "error", "update", "await_converged", "lease_grant", "lease_keep_alive", "lease_revoke", "lease_show", "query", "aggregate", "touch", "congested")
    ID_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    COMPARE_AND_SET_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    AWAIT_CONVERGED_FIELD_NUMBER: _ClassVar[int]
    LEASE_GRANT_FIELD_NUMBER: _ClassVar[int]
    LEASE_KEEP_ALIVE_FIELD_NUMBER: _ClassVar[int]
    LEASE_REVOKE_FIELD_NUMBER: _ClassVar[int]
    LEASE_SHOW_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    AGGREGATE_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    CONGESTED_FIELD_NUMBER: _ClassVar[int]
    id: int
    get: GetResponse
    put: PutResponse
    delete: DeleteResponse
    scan: ScanResponse
    batch: BatchResponse
    compare_and_set: CompareAndSetResponse
    txn: TxnResponse
    history: HistoryResponse
    outcome: OutcomeResponse
    error: Error
    update: UpdateResponse
    await_converged: AwaitConvergedResponse
    lease_grant: LeaseGrantResponse
    lease_keep_alive: LeaseKeepAliveResponse
    lease_revoke: LeaseRevokeResponse
    lease_show: LeaseShowResponse
    query: QueryResponse
    aggregate: AggregateResponse
    touch: TouchResponse
    congested: bool
    def __init__(self, id: _Optional[int] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., put: _Optional[_Union[PutResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., scan: _Optional[_Union[ScanResponse, _Mapping]] = ..., batch: _Optional[_Union[BatchResponse, _Mapping]] = ..., compare_and_set: _Optional[_Union[CompareAndSetResponse, _Mapping]] = ..., txn: _Optional[_Union[TxnResponse, _Mapping]] = ..., history: _Optional[_Union[HistoryResponse, _Mapping]] = ..., outcome: _Optional[_Union[OutcomeResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ..., update: _Optional[_Union[UpdateResponse, _Mapping]] = ..., await_converged: _Optional[_Union[AwaitConvergedResponse, _Mapping]] = ..., lease_grant: _Optional[_Union[LeaseGrantResponse, _Mapping]] = ..., lease_keep_alive: _Optional[_Union[LeaseKeepAliveResponse, _Mapping]] = ..., lease_revoke: _Optional[_Union[LeaseRevokeResponse, _Mapping]] = ..., lease_show: _Optional[_Union[LeaseShowResponse, _Mapping]] = ..., query: _Optional[_Union[QueryResponse, _Mapping]] = ..., aggregate: _Optional[_Union[AggregateResponse, _Mapping]] = ..., touch: _Optional[_Union[TouchResponse, _Mapping]] = ..., congested: bool = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "message", "reason", "effect", "retry_after_ms", "metadata")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    reason: str
    effect: str
    retry_after_ms: int
    metadata: _containers.ScalarMap[str, str]
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., reason: _Optional[str] = ..., effect: _Optional[str] = ..., retry_after_ms: _Optional[int] = ..., metadata: _Optional[_Mapping[str, str]] = ...) -> None: ...
