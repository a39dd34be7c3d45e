// The entry point: the pages, by the first segment of their address.

import { compare } from "./changes.js";
import { cluster } from "./cluster.js";
import { configuration } from "./configuration.js";
import { byId } from "./dom.js";
import { flagHistory, flags } from "./flags.js";
import { key } from "./key.js";
import { keys } from "./keys.js";
import { start } from "./loader.js";
import { devPages } from "./partitions.js";
import { ranges } from "./ranges.js";
import { traffic } from "./traffic.js";

byId("skip").addEventListener("click", (event) => {
  // Otherwise its fragment would be routed as a page.
  event.preventDefault();
  byId("main").focus();
});
// A dialog belongs to the page that opened it.
addEventListener("hashchange", () => document.querySelectorAll("dialog").forEach((dialog) => dialog.close()));
start({ ...devPages, "": cluster, keys, key, ranges, traffic, config: configuration, compare, flags, flag: flagHistory });
