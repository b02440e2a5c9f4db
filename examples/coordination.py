#!/usr/bin/env python3
"""Coordination primitives over gRPC: conditional writes, watches and leases.

    pip install grpcio grpcio-tools
    python3 examples/coordination.py 127.0.0.1:2379

The stubs are made from proto/ when the program starts.
"""

import pathlib
import sys
import time
import uuid

import grpc

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "proto"))
kv_pb2, kv_grpc = grpc.protos_and_services("lograft/v1/kv.proto")
lease_pb2, lease_grpc = grpc.protos_and_services("lograft/v1/lease.proto")

TIMEOUT_S = 5


def write(call, request):
    """Sends a write, and retries if the response is lost. The request id makes retries idempotent."""
    request.request_id = str(uuid.uuid4())
    until = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return call(request, timeout=TIMEOUT_S)
        except grpc.RpcError as error:
            lost = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            if not lost or time.monotonic() > until:
                raise
            time.sleep(0.1)


def main():
    channel = grpc.insecure_channel(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:2379")
    kv, leases = kv_grpc.KvStub(channel), lease_grpc.LeaseStub(channel)

    limit = kv_pb2.SetRequest(key="config/limit", value="10")
    revision = write(kv.Set, limit).header.revision

    # Compare-and-swap: write only if no other client has modified the key since that revision.
    raised = kv_pb2.SetRequest(key="config/limit", value="20", if_mod_revision=revision)
    write(kv.Set, raised)
    try:
        write(kv.Set, raised)
    except grpc.RpcError as error:
        print(error.details())

    # Watch all changes since a revision. If the stream breaks, resume on any node with the last response.position.
    watch = kv.Watch(kv_pb2.WatchRequest(prefix="config/", from_revision=revision))
    received = 0
    for response in watch:
        for event in response.events:
            print(f"revision {event.kv.mod_revision}: {event.kv.key} is {event.kv.value}")
            received += 1
        if received == 2:
            watch.cancel()
            break

    # An ephemeral key, deleted after this process dies. Only one process can create it.
    lease = leases.Grant(lease_pb2.GrantRequest(ttl_ms=10_000), timeout=TIMEOUT_S).id
    write(kv.Set, kv_pb2.SetRequest(key="owner", value="me", lease=lease, if_mod_revision=0))
    # A real program would send a keep-alive every three seconds.
    alive = next(leases.KeepAlive(iter([lease_pb2.KeepAliveRequest(id=lease)]), timeout=TIMEOUT_S))
    print(f"the lease has {alive.ttl_ms} ms")
    # A fenced write: rejected if the lease has expired.
    write(kv.Set, kv_pb2.SetRequest(key="result", value="clean", if_lease=lease))
    leases.Revoke(lease_pb2.RevokeRequest(id=lease), timeout=TIMEOUT_S)


if __name__ == "__main__":
    main()
