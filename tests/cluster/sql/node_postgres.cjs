// Reads the 2,500 users of `postgres.rs` with node-postgres. Arguments: address, password.

const assert = require("node:assert/strict");
const { Client } = require("pg");

async function main(address, password) {
  process.env.TZ = "Asia/Kolkata";
  const client = new Client(`postgresql://anyuser:${password}@${address}/quorate`);
  await client.connect();
  const time = new Date("2026-03-01T10:07:00Z");
  const { rows } = await client.query(
    `SELECT key, made_at::timestamptz, age > 1 AS older FROM users WHERE admin <> $1 AND score * 2 = $2
     AND made_at = $3 AND token = $4 AND age + 1 = ANY ($5) AND name = ANY ($6)`,
    [false, 15, time, "00000000-0000-0000-0000-000000000007", [8, null], ["n7", 'a,"b"']],
  );
  assert.deepEqual(rows, [{ key: "user/0007", made_at: time, older: true }]);
  await assert.rejects(client.query("SELECT key FROM users WHERE age > $1", ["old"]), /not a number/);
  await client.end();
}

main(...process.argv.slice(2));
