"""Hooks for the schemathesis run of http_conformance.py."""

from urllib.parse import parse_qs, urlsplit

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData


@schemathesis.hook
def filter_failure(_context, failure, case, response):
    """Drops a false positive of the health checks, whose `exclude` is an array of strings.

    schemathesis expects another type, such as null, to be rejected. But in a URL, any value is an array of strings.
    """
    if not isinstance(failure, AcceptedNegativeData) or case.path not in ("/health", "/livez", "/readyz"):
        return True
    query = parse_qs(urlsplit(response.request.url).query, keep_blank_values=True)
    query.pop("exclude", None)
    # A boolean parameter without a value is true.
    booleans = (["true"], ["false"], ["1"], ["0"], [""])
    return not all(name in ("serializable", "verbose") and values in booleans for name, values in query.items())
