// Checks the web console's parser against the examples that `lograft import` must also agree with.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import test from "node:test";

import { parseFile } from "../../crates/api/src/http/ui/import-file.js";

const examples = JSON.parse(readFileSync(new URL("../fixtures/imports.json", import.meta.url)));

for (const { name, text, encoding = "utf8", keys } of examples) {
  test(name, () => {
    const bytes = encoding === "utf-16be" ? Buffer.from(text, "utf-16le").swap16() : Buffer.from(text, encoding);
    if (!keys) return assert.throws(() => parseFile(bytes), (error) => !(error instanceof TypeError));
    const records = parseFile(bytes).records.map(([key, value]) => [key, Buffer.from(value).toString()]);
    assert.deepEqual(Object.fromEntries(records), keys);
  });
}
