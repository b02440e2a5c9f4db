// What all views share: the user's permissions, the node's clock, and the latest status of the cluster.

export const session = {
  /** @type {any} The response of /v1/whoami, with `read` and `write`: the prefixes that the user may use. */
  me: null,
  /** The response of /v1/cluster, or the error of the latest request for it. */
  cluster: null,
  clusterError: null,
  /** The node's clock minus the browser's. */
  clockOffsetMs: 0,
};

/** The time on the node, with which its timestamps are compared. */
export const now = () => Date.now() + session.clockOffsetMs;

export const canRead = (key) => session.me.read.some((prefix) => key.startsWith(prefix));
export const canWrite = (key) => session.me.write.some((prefix) => key.startsWith(prefix));

const changes = new EventTarget();

export function setCluster(cluster, error = null) {
  Object.assign(session, { cluster, clusterError: error });
  changes.dispatchEvent(new Event("cluster"));
}

/** Calls `draw` now, and after each poll of the cluster's status. */
export function onCluster(signal, draw) {
  changes.addEventListener("cluster", draw, { signal });
  draw();
}

export const statuses = () => session.cluster?.nodes.map((node) => node.status).filter(Boolean) ?? [];

/** The status of the leader, or else of the node that is furthest ahead. */
export const newestStatus = () =>
  statuses().find((status) => status.name === session.cluster.leader) ??
  statuses().sort((a, b) => b.commit_index - a.commit_index)[0];

/** The label and tone of the cluster's health. */
export function verdict({ health, findings }) {
  if (health === "unhealthy") return { label: "Unhealthy", tone: "error" };
  if (health === "degraded") return { label: "Degraded", tone: "warning" };
  return findings.length ? { label: "Needs attention", tone: "warning" } : { label: "Healthy", tone: "ok" };
}

/** Each member with its `status` (absent if it does not answer), its entry in the `member` list, and its `role`. */
export function members() {
  const listed = newestStatus()?.members ?? [];
  return (session.cluster?.nodes ?? []).map(({ name, status, error }) => {
    const member = listed.findLast((known) => known.name === name);
    let role = { label: "Candidate", tone: "warning" };
    if (!status) role = { label: "Unreachable", tone: "error" };
    else if (status.role === "leader") role = { label: "Leader", tone: "accent" };
    else if (member?.learner) role = { label: "Learner" };
    else if (status.role === "follower") role = { label: "Follower" };
    return { name, status, error, member, role };
  });
}

/** The flag with which a command reaches this node. The page's own address may be that of a proxy without gRPC. */
export function endpointsFlag() {
  const own = members().find(({ name }) => name === session.me.node);
  return `--endpoints ${own?.member?.client_urls[0] ?? location.origin}`;
}
