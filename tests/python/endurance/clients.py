"""Clients that check every response, through etcd's API, Lograft's and kube-apiserver.

Each attempt to write has a unique tag, from which its value follows, so only the tags are recorded.
"""

import collections
import contextlib
import http.client
import itertools
import json
import time
import uuid

import grpc

from ..sandbox import Failure

etcd, etcd_services = grpc.protos_and_services("etcd/rpc.proto")
native, native_services = grpc.protos_and_services("lograft/v1/kv.proto")

PREFIX, PREFIX_END = "load/", "load0"
VALUE_BYTES = 8192
TIMEOUT_S = 2
# How long a client prefers the other members after a failure.
AVOID_S = 3
TRANSIENT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)

Version = collections.namedtuple("Version", "revision tag")
Write = collections.namedtuple("Write", "key version acknowledged_at")
ABSENT = Version(0, None)


class Unavailable(ConnectionError):
    """A request failed as it may during a fault. The outcome of a write is unknown."""


def encode(tag):
    return f"{tag};".ljust(VALUE_BYTES, "x")


def decode(revision, value):
    tag = value.partition(";")[0]
    if value != encode(tag):
        raise Failure(f"the value at revision {revision} is corrupt: {value!r}")
    return Version(int(revision), tag)


class GrpcApi:
    """Sends each request to the next member, so that a write is read back through another one."""

    def __init__(self, cluster):
        files = [(cluster.directory / file).read_bytes() for file in ("ca.crt", "client.key", "client.crt")]
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1000), ("grpc.max_receive_message_length", -1)]
        self.stubs = {
            name: self.connect(grpc.secure_channel(endpoint, grpc.ssl_channel_credentials(*files), options))
            for name, endpoint in zip(cluster.hosts, cluster.endpoints)
        }
        self.due_at = dict.fromkeys(self.stubs, 0)
        self.served_at = dict.fromkeys(self.stubs, 0)

    @contextlib.contextmanager
    def member(self):
        name = min(self.due_at, key=self.due_at.get)
        self.due_at[name] = sent_at = time.monotonic()
        try:
            yield self.stubs[name]
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                raise Failure(f"{self.NAME} of {name}: {error.code().name}: {error.details()}") from error
            self.due_at[name] = time.monotonic() + AVOID_S
            raise Unavailable from error
        self.served_at[name] = sent_at


class EtcdApi(GrpcApi):
    NAME = "etcd's API"

    def connect(self, channel):
        return etcd_services.KVStub(channel), etcd_services.WatchStub(channel)

    def read(self, key):
        with self.member() as (stub, _):
            kvs = stub.Range(etcd.RangeRequest(key=key.encode()), TIMEOUT_S).kvs
        return decode(kvs[0].mod_revision, kvs[0].value.decode()) if kvs else ABSENT

    def write(self, key, value):
        with self.member() as (stub, _):
            return stub.Put(etcd.PutRequest(key=key.encode(), value=value.encode()), TIMEOUT_S).header.revision

    def watch(self, revision):
        create = {"key": PREFIX.encode(), "range_end": PREFIX_END.encode(), "start_revision": revision}
        with self.member() as (_, stub):
            for response in stub.Watch(iter([etcd.WatchRequest(create_request=create)])):
                if response.canceled:
                    raise Failure(f"the watch was canceled: {response}")
                for event in response.events:
                    yield event.kv.key.decode(), event.kv.version, decode(event.kv.mod_revision, event.kv.value.decode())


class NativeApi(GrpcApi):
    NAME = "Lograft's API"

    def connect(self, channel):
        return native_services.KvStub(channel)

    def read(self, key):
        with self.member() as stub:
            kv = stub.Get(native.GetRequest(key=key), TIMEOUT_S).kv
        return decode(kv.mod_revision, kv.value) if kv.key else ABSENT

    def write(self, key, value):
        with self.member() as stub:
            return stub.Set(native.SetRequest(key=key, value=value, request_id=str(uuid.uuid4())), TIMEOUT_S).header.revision

    def watch(self, revision):
        with self.member() as stub:
            for response in stub.Watch(native.WatchRequest(prefix=PREFIX, from_revision=revision, no_coalesce=True)):
                for event in response.events:
                    yield event.kv.key, event.kv.version, decode(event.kv.mod_revision, event.kv.value)


class KubernetesApi:
    """Stores each key as a ConfigMap."""

    NAME = "Kubernetes"
    MAPS = "/api/v1/namespaces/default/configmaps"

    def __init__(self, server):
        self.server = server
        self.connection = server.connection()

    def call(self, method, path, body=None, query=f"timeout={TIMEOUT_S}s"):
        """Returns the object, or None if it does not exist."""
        try:
            self.connection.request(method, f"{self.MAPS}{path}?{query}", body and json.dumps(body), self.server.HEADERS)
            response = self.connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            # The API server may close the connection at a timeout.
            self.connection.close()
            raise Unavailable from error

        # A create conflicts if an earlier attempt was applied late.
        if response.status in (409, 429) or response.status >= 500:
            raise Unavailable(text)
        if response.status not in (200, 201, 404):
            raise Failure(f"{method} {path}: {response.status} {text}")
        return None if response.status == 404 else json.loads(text)

    def version(self, item):
        return decode(item["metadata"]["resourceVersion"], item["data"]["text"]) if item else ABSENT

    def read(self, key):
        return self.version(self.call("GET", f"/{key}"))

    def write(self, key, value):
        item = {"metadata": {"name": key}, "data": {"text": value}}
        return self.version(self.call("PUT", f"/{key}", item) or self.call("POST", "", item)).revision

    def cached(self):
        """Returns the objects in the API server's watch cache."""
        items = self.call("GET", "", query="resourceVersion=0")["items"]
        return {item["metadata"]["name"]: self.version(item) for item in items}


class Writer:
    """Reads, overwrites and rereads its keys in turn. No other client writes them."""

    def __init__(self, api, prefix, keys, writes_per_s):
        self.api = api
        self.period_s = 1 / writes_per_s
        self.latest = {f"{prefix}{number}": ABSENT for number in range(keys)}
        self.attempts = itertools.count()
        self.acknowledged = []
        self.seen = set()
        # The keys and tags of the writes that may still be applied, once each.
        self.unknown = set()
        self.latencies_ms = collections.deque()

    def run(self, stopped):
        for key in itertools.cycle(self.latest):
            started = time.monotonic()
            for operation in (self.read, self.write, self.read):
                self.retry(operation, key, stopped)
            if stopped.wait(started + self.period_s - time.monotonic()):
                return

    def retry(self, operation, key, stopped):
        started = time.monotonic()
        while not stopped.is_set():
            try:
                operation(key)
            except Unavailable:
                time.sleep(0.02)
            else:
                self.latencies_ms.append((time.monotonic() - started) * 1000)
                return

    def write(self, key):
        tag = f"{key}#{next(self.attempts)}"
        self.unknown.add((key, tag))
        version = Version(self.api.write(key, encode(tag)), tag)
        self.advance(key, version)
        self.acknowledged.append(Write(key, version, time.monotonic()))

    def read(self, key):
        version = self.api.read(key)
        if version != self.latest[key]:
            self.advance(key, version)

    def advance(self, key, version):
        if version.revision <= self.latest[key].revision or (key, version.tag) not in self.unknown:
            raise Failure(f"{self.api.NAME} returned {version} for {key}, after {self.latest[key]}")
        self.unknown.remove((key, version.tag))
        self.latest[key] = version
        self.seen.add((key, version))

    def adopt_restored(self):
        """Continues from the restored state, and returns it."""
        for key in self.latest:
            version = self.api.read(key)
            if version != ABSENT and (key, version) not in self.seen and (key, version.tag) not in self.unknown:
                raise Failure(f"{key} was restored as {version}, which was never written")
            self.latest[key] = version
        return self.latest

    def lost(self):
        return [write for write in self.acknowledged if write.version.revision > self.latest[write.key].revision]


class Watcher:
    """Follows all keys below PREFIX after a revision, and resumes on the next member after a failure."""

    def __init__(self, api, revision):
        self.api = api
        self.start_revision = self.revision = revision
        self.counts = {}
        self.seen = set()

    def run(self, stopped):
        while not stopped.wait(0.1):
            with contextlib.suppress(Unavailable):
                for key, count, version in self.api.watch(self.revision + 1):
                    # The store counts the writes of each key, including those with an unknown outcome.
                    if version.revision <= self.revision or count != self.counts.get(key, count - 1) + 1:
                        raise Failure(f"the watch of {self.api.NAME} went from revision {self.revision} to {version}")
                    self.counts[key] = count
                    self.seen.add(version)
                    self.revision = version.revision

    def missed(self, writes):
        versions = (write.version for write in writes if write.key.startswith(PREFIX))
        return {version for version in versions if self.start_revision < version.revision <= self.revision} - self.seen
