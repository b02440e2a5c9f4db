"""Follows the keys under a prefix with etcd3gw, also across restarts of the node."""

import base64
import json
import logging
import time

import requests
from etcd3gw.exceptions import Etcd3Exception

# A host that loses power closes no connection, so a watch that is silent for this long is replaced.
SILENCE_S = 30
RETRY_S = 0.5


def follow(client, prefix):
    """Yields a dict of the keys under a non-empty prefix: at once, and whenever they have changed."""
    start = prefix.encode()
    end = start[:-1] + bytes([start[-1] + 1])
    keys = {"key": base64.b64encode(start).decode(), "range_end": base64.b64encode(end).decode()}
    known = None
    while True:
        try:
            with client.session.post(
                client.get_url("/watch"), json={"create_request": keys}, stream=True, timeout=SILENCE_S
            ) as watch:
                watch.raise_for_status()
                # The first message confirms the watch. The read after it finds what changed without one.
                for line in filter(None, watch.iter_lines(chunk_size=None)):
                    message = json.loads(line)
                    if "result" not in message or message["result"].get("canceled"):
                        logging.warning("the watch of %s has ended: %s", prefix, message)
                        break
                    current = {meta["key"]: value for value, meta in client.get_prefix(prefix)}
                    if current != known:
                        known = current
                        yield dict(current)
        except (requests.RequestException, Etcd3Exception) as error:
            # Silence is normal while nothing changes.
            if "Read timed out" not in str(error):
                logging.warning("cannot follow %s, retrying: %r", prefix, error)
        time.sleep(RETRY_S)
