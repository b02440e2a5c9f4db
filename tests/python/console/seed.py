"""Realistic data: the configuration, service registry and locks of a small online shop."""

import json

SERVICES = {"checkout": 3, "catalog": 4, "payments": 2, "search": 3}
FLAGS = ["dark-mode", "express-checkout", "gift-cards", "new-search", "recommendations"]
LOCKS = {
    "locks/db-migration": ["deploy-7f3a", "deploy-91bc", "deploy-c204"],
    "locks/nightly-report": ["cron-2"],
}


def settings(service, replicas, timeout_ms):
    database = {"host": f"{service}-db.internal", "port": 5432, "pool_size": 20, "tls": True}
    retry = {"attempts": 3, "backoff_ms": [100, 400, 1600]}
    document = {"replicas": replicas, "timeout_ms": timeout_ms, "database": database, "retry": retry, "canary": None}
    return json.dumps(document, indent=2) + "\n"


def seed(cluster):
    values = {
        f"flags/{flag}": json.dumps({"enabled": at % 2 == 0, "percent": 25 * at}) for at, flag in enumerate(FLAGS)
    }
    for service, replicas in SERVICES.items():
        values[f"config/{service}/settings.json"] = settings(service, replicas, 2000)
        values[f"config/{service}/log-level"] = "info"
        values[f"config/{service}/rate-limit"] = "500"
    values |= {f"tenants/{1000 + at}/plan": ("free", "team", "enterprise")[at % 3] for at in range(240)}
    values["certs/ca.der"] = bytes((48 + 37 * at) % 256 for at in range(912))
    values["maintenance-notice"] = "Planned maintenance on Sunday, 02:00 UTC.\r\nNo downtime is expected.\r\n"
    cluster.set_many(values)

    for replicas, timeout_ms in ((4, 2000), (4, 3500), (6, 3000)):
        cluster.set("config/checkout/settings.json", settings("checkout", replicas, timeout_ms))
    cluster.set("config/payments/log-level", "debug")
    cluster.delete("flags/gift-cards")

    for subnet, (service, replicas) in enumerate(SERVICES.items()):
        for at in range(replicas):
            lease = cluster.grant(f"{service}-{at}")
            cluster.set(f"services/{service}/{service}-{at}", f"10.0.{subnet}.{10 + at}:8080", lease=lease)
    for lock, clients in LOCKS.items():
        for client in clients:
            cluster.join_lock(lock, client)
    for at in range(2):
        cluster.join_lock("elections/scheduler", f"scheduler-{at}", f"http://10.0.9.{10 + at}:8080")
