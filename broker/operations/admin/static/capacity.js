// Memory and disk use, the largest backlogs, slowed publishers and refused clients.

import { get } from "./api.js";
import { badge, byId, empty, html, nameOf, render, svg } from "./dom.js";
import { bytes, count, duration } from "./format.js";
import { table } from "./table.js";

const NEARLY_FULL = 0.8;

const name = text => (text ? nameOf(text) : null);
const keyOf = item => JSON.stringify([item.client_id, item.publisher, item.subscriber, item.cause]);
const ago = item => `${duration(item.seconds_ago)} ago`;

function meter(used, limit) {
  const share = limit > 0 ? Math.min(1, used / limit) : 1;
  const level = share >= 1 ? "problem" : share >= NEARLY_FULL ? "warning" : "in";
  return svg("svg", { class: `meter level ${level}` }, svg("rect", { width: `${100 * share}%`, height: "100%" }));
}

// The text for an empty list, and the columns.
const LISTS = {
  backlogs: ["No session has a backlog.", [
    ["Client ID", item => name(item.client_id)],
    ["State", item => (item.connected ? badge("connected", "ok") : badge("offline", "muted")), "optional"],
    ["Queued", item => count(item.queued), "number"],
    ["Size", item => bytes(item.bytes), "number"],
    ["Limit", item => bytes(item.limit_bytes), "number optional"],
    ["Used", item => meter(item.bytes, item.limit_bytes), "share optional"],
  ]],
  slowed: ["No publisher has had to wait.", [
    ["Publisher", item => name(item.publisher)],
    ["Waits for", item => name(item.subscriber)],
    ["Times", item => count(item.count), "number optional"],
    ["Last", item => (item.waiting ? badge("now", "warning") : ago(item)), "number"],
  ]],
  refused: ["No client has been refused.", [
    ["Cause", item => name(item.cause)],
    ["Times", item => count(item.count), "number"],
    ["Last", ago, "number"],
  ]],
};

function usage({ used_bytes: used, limit_bytes: limit, maximum_bytes: maximum }) {
  return [
    html("strong", {}, bytes(used)),
    meter(used, limit),
    html("p", { class: "note" }, `Stored data stops growing at ${bytes(limit)}. Live traffic may use up to ${bytes(maximum)}.`),
  ];
}

export async function refresh() {
  const capacity = await get("capacity");
  render(byId("memory-usage"), usage(capacity.memory));
  render(byId("disk-usage"), capacity.disk ? usage(capacity.disk) : [html("p", { class: "muted" }, "This broker has no store file.")]);
  for (const [key, [emptyText, columns]] of Object.entries(LISTS)) {
    render(byId(`capacity-${key}`), [capacity[key].length ? table(columns, capacity[key], keyOf) : empty(emptyText)]);
  }
}
