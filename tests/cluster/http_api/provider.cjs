// Evaluates the flags of flags.rs with OpenFeature's OFREP provider, at the given URL.

const { deepEqual } = require("node:assert/strict");
const { OFREPApi } = require("@openfeature/ofrep-core");
const { OFREPProvider } = require("@openfeature/ofrep-provider");
const { OpenFeature } = require("@openfeature/server-sdk");

async function main(baseUrl) {
  await OpenFeature.setProviderAndWait(new OFREPProvider({ baseUrl }));
  const client = OpenFeature.getClient();
  const context = { targetingKey: "user-7", team: "staff" };
  for (const [pending, ...expected] of [
    [client.getBooleanDetails("shop/pay", false), true, "STATIC"],
    [client.getNumberDetails("limit", 0), 7, "STATIC"],
    [client.getObjectDetails("layout", {}), { columns: 2 }, "STATIC"],
    [client.getStringDetails("theme", "", context), "dark", "TARGETING_MATCH"],
    [client.getBooleanDetails("split", false, context), true, "SPLIT"],
    [client.getBooleanDetails("absent", true), true, "FLAG_NOT_FOUND"],
    [client.getBooleanDetails("broken", true), true, "PARSE_ERROR"],
  ]) {
    const details = await pending;
    deepEqual([details.value, details.errorCode ?? details.reason], expected);
  }
  deepEqual(await client.getBooleanValue("disabled", false), false);

  const api = new OFREPApi(baseUrl);
  const all = await api.postBulkEvaluateFlags({ context });
  deepEqual(all.value.flags.length, 7);
  const headers = [["If-None-Match", all.httpResponse.headers.get("etag")]];
  deepEqual((await api.postBulkEvaluateFlags({ context }, { headers })).httpStatus, 304);
  console.log("ok");
}

main(process.argv[1]);
