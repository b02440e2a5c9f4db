import builtins
from os import PathLike
from typing import Any, Generic, Literal, TypeAlias, TypeVar, final

__all__ = [
    "Call",
    "Client",
    "Condition",
    "Feed",
    "Hold",
    "Notifier",
    "Snapshot",
    "Update",
    "__version__",
    "encode",
    "shut_down",
]
__version__: str

_T = TypeVar("_T")
_Data: TypeAlias = str | bytes
_Entry: TypeAlias = tuple[bytes, bytes, int, int, int, int | None]
_Change: TypeAlias = tuple[bytes, Literal["set", "delete", "reset"], int, _Entry | None, str | None]
_PastValue: TypeAlias = tuple[_Entry | None, bool]
_PastChange: TypeAlias = tuple[bytes, int, int, str | None, _PastValue, _PastValue]
_Lock: TypeAlias = tuple[Hold, str, int]
_Operation: TypeAlias = tuple[str, bytes, bytes, int | None, float | None]
_Step: TypeAlias = int | tuple[_Entry | None, Update]

def encode(data: _Data) -> bytes: ...
def shut_down(releases: list[Call[None]]) -> None: ...

@final
class Call(Generic[_T]):
    def wait(self) -> _T: ...
    def notify(self, notifier: Notifier, token: int) -> None: ...
    def cancel(self) -> None: ...

@final
class Notifier:
    def __new__(cls) -> Notifier: ...
    def fileno(self) -> int: ...
    def take(self) -> list[int]: ...

@final
class Client:
    def __new__(
        cls,
        endpoints: str,
        token: str | None,
        token_file: str | PathLike[str] | None,
        username: str | None,
        password: str | None,
        insecure_token: bool,
        ca_file: str | None,
        cert_file: str | None,
        key_file: str | None,
        timeout: float | None,
        connect_timeout: float | None,
    ) -> Client: ...
    def get(self, key: _Data, revision: int | None, serializable: bool) -> Call[_Entry | None]: ...
    def list(
        self,
        prefix: _Data,
        revision: int | None,
        serializable: bool,
        limit: int | None,
        keys_only: bool,
        reverse: bool,
        start_after: _Data | None,
    ) -> Call[tuple[builtins.list[_Entry], int]]: ...
    def count(self, prefix: _Data) -> Call[int]: ...
    def history(
        self, key: _Data, prefix: bool, user: str | None, after_revision: int | None, limit: int | None
    ) -> Call[builtins.list[_PastChange]]: ...
    def set(
        self,
        key: _Data,
        value: _Data,
        if_revision: int | None,
        if_absent: bool,
        if_value: _Data | None,
        lease: int | None,
        ttl: float | None,
        keep_lease: bool,
        fenced_by: Hold | None,
    ) -> Call[int]: ...
    def delete(
        self, key: _Data, if_revision: int | None, if_value: _Data | None, fenced_by: Hold | None
    ) -> Call[bool]: ...
    def delete_prefix(self, prefix: _Data) -> Call[int]: ...
    def update(self, key: _Data) -> Call[_Step]: ...
    def txn(
        self,
        conditions: builtins.list[Condition],
        operations: builtins.list[_Operation],
        fenced_by: Hold | None,
    ) -> Call[tuple[bool, int, builtins.list[_Entry]]]: ...
    def watch(
        self,
        key: _Data,
        prefix: bool,
        initial: bool,
        from_revision: int | None,
        resume: str | int | None,
        exact: bool,
    ) -> Call[tuple[Feed, str | None]]: ...
    def mirror(self, prefix: _Data) -> Call[Feed]: ...
    def lease(self, ttl: float) -> Call[Hold]: ...
    def campaign(self, name: str, value: _Data, ttl: float, timeout: float | None) -> Call[_Lock]: ...
    def leader(self, name: str) -> Call[_Entry | None]: ...
    def close(self) -> None: ...

@final
class Condition:
    def __new__(cls, key: _Data, test: str, operand: _Data | int | None) -> Condition: ...

@final
class Update:
    def propose(self, value: _Data) -> Call[_Step]: ...

@final
class Feed:
    def pop(self) -> Any: ...
    def fill(self, timeout: float | None) -> Call[bool]: ...
    def current(self) -> Snapshot: ...
    def close(self) -> None: ...

@final
class Snapshot:
    def revision(self) -> int: ...
    def get(self, key: _Data) -> _Entry | None: ...
    def keys(self) -> list[bytes]: ...
    def nested_json(self, indexed_lists: bool) -> str: ...
    def count(self) -> int: ...

@final
class Hold:
    @property
    def lease(self) -> int: ...
    def is_held(self) -> bool: ...
    def is_lost(self) -> bool: ...
    def remaining(self) -> float: ...
    def ended(self, timeout: float | None) -> Call[bool]: ...
    def proclaim(self, value: _Data) -> Call[None]: ...
    def release(self, as_lost: bool = False) -> Call[None]: ...
    def abandon(self) -> Call[None]: ...
