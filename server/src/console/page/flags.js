// The feature flags page: each flag's rules and variants, with a button to toggle it.

import { chooser, receiptLine, readable } from "./keys.js";
import { action, address, fetchDataOrError, command, el, show, text, errorMessage } from "./page.js";

/** `#/flags/KEYSPACE/PREFIX/PAGE`. */
export async function flags([keyspace = "", prefix = "flags%2F", page = ""], signal) {
  const { here, head } = await chooser("flags", "Flags", keyspace, prefix, signal);
  if (!here) return;
  const found = await fetchDataOrError("flags", `keyspace=${here}&prefix=${prefix}&page=${page}`, signal);
  if (found.error) show(head, errorMessage(found.error));
  else if (found.flags.length === 0) show(head, el("p", { class: "delivered" }, "No flags here. Create one with:"), command("quorate flag set dark-mode true"));
  else {
    show(head, receiptLine(found.receipt), el("div", { class: "nodes" }, found.flags.map((one) => card(here, readable(prefix), one))),
      found.next && el("p", { class: "more" }, el("a", { href: `#/flags/${here}/${prefix}/${found.next}` }, "Next flags")));
  }
}

function card(keyspace, prefix, { key, revision, flag, problem }) {
  const name = text(key).slice(prefix.length);
  const [verb, effect] = flag?.enabled ? ["Disable", "Applications will use their own default."] : ["Enable", "Its rules will apply again."];
  return el("article", { class: "card node flag" },
    el("header", {}, el("span", { class: `sign ${problem ? "now" : flag.enabled ? "all" : "off"}` }),
      el("h3", { class: "stored" }, el("a", { href: `#/key/${keyspace}/${address(key)}` }, name)),
      el("span", {}, problem ? "invalid flag" : flag.enabled ? "enabled" : "disabled")),
    el("p", { class: "quiet" }, problem ?? flag.description),
    flag && [
      el("dl", {}, (flag.rules ?? []).map(rule), el("dt", {}, flag.rules ? "Otherwise" : "Everyone"), el("dd", {}, flag.default)),
      action(verb, `${verb} ${name}? ${effect}`, `switch?keyspace=${encodeURIComponent(keyspace)}&key=${address(key)}&seen=${revision}`),
    ]);
}

function rule({ name, if: conditions = [], serve, split }) {
  const condition = ({ attribute, test, values = [] }) => `${attribute} ${test.replace("_", " ")} ${values.join(", ")}`;
  const whole = Object.values(split ?? {}).reduce((sum, weight) => sum + weight, 0);
  const share = ([variant, weight]) => `${variant} for ${Number((100 * weight / whole).toPrecision(3))} %`;
  return [el("dt", {}, conditions.map(condition).join(" and ") || name || "Everyone"), el("dd", {}, serve ?? Object.entries(split).map(share).join(", "))];
}
