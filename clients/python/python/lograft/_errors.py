"""Exceptions, classified by how the caller should react."""


class Error(Exception):
    """The base class of Lograft's exceptions."""

    reason: str = "UNKNOWN"
    """A stable code, such as `QUOTA_EXCEEDED`. Match on this or on the class, never on the message."""


class ConditionFailedError(Error):
    """The condition of a write did not hold."""

    reason = "CONDITION_FAILED"
    found: int = 0
    """The revision of the key's last write, or 0 if the key does not exist."""


class UnavailableError(Error):
    """The cluster cannot serve the request for now. A write was not applied, so it is safe to retry."""

    reason = "UNAVAILABLE"


class UnknownOutcomeError(Error):
    """The write may have been applied, or may still be. The client has retried it until its timeout."""

    reason = "OUTCOME_UNKNOWN"


class PermissionDeniedError(Error):
    """Authentication failed, or the user lacks a permission."""

    reason = "PERMISSION_DENIED"


class LockHeldError(Error):
    """Another client still held the lock when the timeout expired."""

    reason = "LOCK_HELD"


class LeaseExpiredError(Error):
    """A lease has expired or was revoked."""

    reason = "LEASE_EXPIRED"


class LockLostError(LeaseExpiredError):
    """A lock is no longer held, so the work that it protects must stop."""


class CompactedError(Error):
    """The history no longer has the revision."""

    reason = "COMPACTED"
    oldest_revision: int | None = None
    """The oldest revision at which the request can be served, if the node reported it."""


class RejectedError(Error):
    """The cluster's state does not allow the request, which exceeds a quota, for example."""


class InvalidArgumentError(Error, ValueError):
    """The request or the client's configuration is invalid, or the object can no longer be used."""

    reason = "INVALID_REQUEST"
