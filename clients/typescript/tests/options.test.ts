// Client configuration. The cases that all clients share are in clients/conformance/policies.txt.
import assert from "node:assert/strict";
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { connect, QuorateError } from "../src/index.js";
import { readPem } from "../src/options.js";

function isInvalid(field: string) {
  return (error: unknown) =>
    error instanceof QuorateError && error.reason === "FIELD_INVALID" && error.metadata.field === field;
}

test("invalid options are rejected with the field name", () => {
  for (const [options, field] of [
    [{ endpoints: [] }, "endpoints"],
    [{ endpoints: "nowhere" }, "endpoints"],
    [{ endpoints: Array<string>(65).fill("a:1") }, "endpoints"],
    [{ timeout: 0 }, "timeout"],
    [{ timeout: NaN }, "timeout"],
  ] as const) {
    assert.throws(() => connect(options), isInvalid(field), field);
  }
});

test("world-readable keys and ambiguous users are rejected", () => {
  const certsDir = mkdtempSync(join(tmpdir(), "quorate-typescript-"));
  try {
    for (const file of ["ca.crt", "client.ada.crt", "client.ada.key"]) writeFileSync(join(certsDir, file), "");
    chmodSync(join(certsDir, "client.ada.key"), 0o644);
    if (process.platform !== "win32") assert.throws(() => connect({ certsDir }), /chmod 600/);
    writeFileSync(join(certsDir, "client.ben.crt"), "");
    assert.throws(() => connect({ certsDir }), isInvalid("user"));
  } finally {
    rmSync(certsDir, { recursive: true });
  }
});

test("cert-manager's files are found, and read in any encoding", () => {
  const certsDir = mkdtempSync(join(tmpdir(), "quorate-typescript-"));
  try {
    const [ca, text] = [join(certsDir, "ca.crt"), "\ufeffone\r\n  two\r\n"];
    for (const bytes of [Buffer.from(text), Buffer.from(text, "utf16le"), Buffer.from(text, "utf16le").swap16()]) {
      writeFileSync(ca, bytes);
      assert.equal(readPem(ca).toString(), "one\ntwo\n");
    }
    writeFileSync(join(certsDir, "tls.crt"), "");
    assert.throws(() => connect({ certsDir }), /tls\.key/);
  } finally {
    rmSync(certsDir, { recursive: true });
  }
});
