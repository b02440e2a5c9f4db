"""Hooks for the schemathesis run of test_openapi.py."""

import math
import time
from urllib.parse import parse_qs, urlsplit

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData
from schemathesis.openapi.checks import EnsureResourceAvailability

# Monotonic times in seconds, by case id and by lease id.
sent_at = {}
earliest_expiry = {}


@schemathesis.hook
def before_call(_context, case, _kwargs):
    sent_at[case.id] = time.monotonic()


@schemathesis.hook
def after_call(_context, case, response):
    if (response.request.method, case.path) == ("POST", "/v1/leases") and 200 <= response.status_code < 300:
        lease = response.json()
        earliest_expiry[str(lease["id"])] = sent_at[case.id] + int(lease["ttl_ms"]) / 1000


@schemathesis.hook
def filter_failure(_context, failure, case, response):
    """Drops false positives."""
    return not (is_expired_lease(failure, case) or is_valid_health_query(failure, case, response))


def is_expired_lease(failure, case):
    """schemathesis expects a resource to exist until it is deleted. But a lease may be gone once its TTL has passed."""
    if not isinstance(failure, EnsureResourceAvailability) or case.path != "/v1/leases/{id}":
        return False
    return time.monotonic() >= earliest_expiry.get(str(case.path_parameters["id"]), math.inf)


def is_valid_health_query(failure, case, response):
    """The health checks' `exclude` is an array of strings.

    schemathesis expects another type, such as null, to be rejected. But in a URL, any value is an array of strings.
    """
    if not isinstance(failure, AcceptedNegativeData) or not case.path.startswith(("/health", "/livez", "/readyz")):
        return False
    query = parse_qs(urlsplit(response.request.url).query, keep_blank_values=True)
    query.pop("exclude", None)
    # A boolean parameter without a value is true.
    booleans = (["true"], ["false"], ["1"], ["0"], [""])
    return all(name in ("serializable", "verbose") and values in booleans for name, values in query.items())
