// Shows a Kubernetes object as YAML. It is stored as `k8s\0` and a protobuf envelope with the type and the object.
//
// Only the metadata has the same schema in all kinds, so the other fields keep their numbers.

import { bytesToKey, decode } from "./format.js";

const MAX_DEPTH = 24;
/** Beyond this many fields, messages are shown as bytes. */
const MAX_FIELDS = 20_000;
const MAX_TITLE_CHARS = 400;
const METADATA = {
  1: "name",
  2: "generateName",
  3: "namespace",
  5: "uid",
  7: "generation",
  8: "creationTimestamp",
  9: "deletionTimestamp",
  11: "labels",
  12: "annotations",
  13: "ownerReferences",
  14: "finalizers",
  17: "managedFields",
};

/** Returns the pairs of field number and value, which is a BigInt or bytes; null if this is not a message. */
function fields(bytes, budget = { fields: MAX_FIELDS }) {
  const found = [];
  let at = 0;
  const varint = () => {
    let number = 0n;
    for (let shift = 0n; shift < 70n && at < bytes.length; shift += 7n) {
      number |= BigInt(bytes[at] & 127) << shift;
      if (bytes[at++] < 128) return number;
    }
    at = Infinity;
    return 0n;
  };
  while (at < bytes.length) {
    if (budget.fields === 0) return null;
    budget.fields -= 1;
    const tag = Number(varint());
    const length = tag % 8 === 2 ? Number(varint()) : { 0: 0, 1: 8, 5: 4 }[tag % 8];
    if (tag < 8 || length === undefined) return null;
    found.push([Math.floor(tag / 8), tag % 8 ? bytes.subarray(at, (at += length)) : BigInt.asIntN(64, varint())]);
  }
  return at === bytes.length ? found : null;
}

const field = (bytes, wanted) =>
  fields(bytes)?.find(([number, value]) => number === wanted && value.length)?.[1] ?? new Uint8Array();

/** The wire format does not tell text from a message, so this guesses. Empty fields are left out. */
function describe(message, depth, budget, names = {}) {
  const line = ([number, value]) => {
    const head = `${"  ".repeat(depth)}${names[number] ?? number}:`;
    if (typeof value === "bigint") return `${head} ${value}\n`;
    const text = decode(value);
    const isText = text !== null && !/^\n|[\0-\x08\x0b\x0c\x0e-\x1f]/.test(text);
    const inner = !isText && depth < MAX_DEPTH && fields(value, budget);
    if (inner) return `${head}\n${describe(inner, depth + 1, budget, names[number] === "metadata" ? METADATA : {})}`;
    return `${head} ${text === null ? `!!binary ${btoa(bytesToKey(value))}` : JSON.stringify(text)}\n`;
  };
  return message
    .filter(([, value]) => value.length !== 0)
    .map(line)
    .join("");
}

/** Returns a `title` and the `text` of the object, or null for any other value. */
export function decodeKubernetes(bytes) {
  if (bytesToKey(bytes.subarray(0, 4)) !== "k8s\0") return null;
  const [type, object] = [1, 2].map((number) => field(bytes.subarray(4), number));
  const [apiVersion, kind] = [1, 2].map((number) => decode(field(type, number)));
  if (!kind || !fields(object)) return null;
  const path = [3, 1].map((number) => decode(field(field(object, 1), number))).filter(Boolean);
  const body = describe(fields(object), 0, { fields: MAX_FIELDS }, { 1: "metadata" });
  return {
    title: `Kubernetes ${kind} ${path.join("/")}`.slice(0, MAX_TITLE_CHARS),
    text: `apiVersion: ${apiVersion}\nkind: ${kind}\n${body}`,
  };
}
