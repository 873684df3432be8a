from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class KeyEntry(_message.Message):
    __slots__ = ("name", "role", "id", "added_s", "revoked_s", "signer")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDED_S_FIELD_NUMBER: _ClassVar[int]
    REVOKED_S_FIELD_NUMBER: _ClassVar[int]
    SIGNER_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    id: str
    added_s: float
    revoked_s: float
    signer: str
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., id: _Optional[str] = ..., added_s: _Optional[float] = ..., revoked_s: _Optional[float] = ..., signer: _Optional[str] = ...) -> None: ...

class KeyEntries(_message.Message):
    __slots__ = ("keys",)
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[KeyEntry]
    def __init__(self, keys: _Optional[_Iterable[_Union[KeyEntry, _Mapping]]] = ...) -> None: ...

class AddKeyRequest(_message.Message):
    __slots__ = ("name", "role", "replace")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    replace: bool
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., replace: bool = ...) -> None: ...

class AddKeyResponse(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: str
    def __init__(self, key: _Optional[str] = ...) -> None: ...

class ListKeysRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListKeysResponse(_message.Message):
    __slots__ = ("keys", "signer")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SIGNER_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[KeyEntry]
    signer: str
    def __init__(self, keys: _Optional[_Iterable[_Union[KeyEntry, _Mapping]]] = ..., signer: _Optional[str] = ...) -> None: ...

class RevokeKeyRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class RevokeKeyResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BackupRequest(_message.Message):
    __slots__ = ("is_from_coordinator", "accepts_missing_servers")
    IS_FROM_COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_MISSING_SERVERS_FIELD_NUMBER: _ClassVar[int]
    is_from_coordinator: bool
    accepts_missing_servers: bool
    def __init__(self, is_from_coordinator: bool = ..., accepts_missing_servers: bool = ...) -> None: ...

class BackupResponse(_message.Message):
    __slots__ = ("signer", "total_bytes", "path", "payload", "gaps")
    SIGNER_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    signer: str
    total_bytes: int
    path: str
    payload: bytes
    gaps: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, signer: _Optional[str] = ..., total_bytes: _Optional[int] = ..., path: _Optional[str] = ..., payload: _Optional[bytes] = ..., gaps: _Optional[_Iterable[str]] = ...) -> None: ...
