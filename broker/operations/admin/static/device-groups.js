// Links to the devices in each state, with their numbers.

import { get } from "./api.js";
import { html } from "./dom.js";
import { count } from "./format.js";

export const GROUPS = {
  all: ["All devices", "muted"],
  attention: ["Need attention", "warning"],
  online: ["Online", "ok"],
  offline: ["Offline", "muted"],
  refused: ["Refused", "problem"],
  denied: ["Denied", "problem"],
};

// Return null on a node that is cut off from its cluster.
export const loadCounts = () =>
  get("device-counts").catch(error => {
    if (error.status !== 503) throw error;
    return null;
  });

export function groupLinks(counts, current) {
  return Object.entries(GROUPS).map(([name, [title, level]]) =>
    html("a", { href: `#clients/${name}`, class: counts?.[name] ? level : "muted", "aria-current": name === current },
      title, counts && [" ", html("strong", {}, count(counts[name]))]));
}
