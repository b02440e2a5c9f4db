"""The HTTP API against its OpenAPI description, and behind proxies."""
