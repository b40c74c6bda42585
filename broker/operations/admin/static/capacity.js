// Memory and disk use, what takes the room, slowed publishers and refused clients, on all nodes.

import { get } from "./api.js";
import { badge, byId, empty, html, nameOf, render, svg } from "./dom.js";
import { bytes, count, duration } from "./format.js";
import { linkTo } from "./links.js";
import { askEachNode, getFrom, onNode, showMissing, withNode } from "./nodes.js";
import { table } from "./table.js";

const NEARLY_FULL = 0.8;
const MAX_BACKLOGS = 20;
const RETAINED_PAUSE_FACTOR = 20; // measuring reads every retained message
const CONTENTS = { backlogs: "Backlogs of sessions", retained: "Retained messages", queues: "Queues", streams: "Streams" };

const keyOf = item => JSON.stringify([item.client_id, item.publisher, item.subscriber, item.cause, item.kind, item.name, item.topic, item.setting]);
const ago = item => `${duration(item.seconds_ago)} ago`;
const size = ["Size", item => bytes(item.bytes), "number"];
let measureRetainedAt = 0;

function meter(used, limit) {
  const share = limit > 0 ? Math.min(1, used / limit) : 1;
  const level = share >= 1 ? "problem" : share >= NEARLY_FULL ? "warning" : "in";
  return svg("svg", { class: `meter level ${level}` }, svg("rect", { width: `${100 * share}%`, height: "100%" }));
}

function describeUse({ setting, used, maximum }) {
  const format = setting.endsWith("_bytes") ? bytes : count;
  return html("span", { class: used >= maximum ? "problem" : "" }, `${format(used)} of ${format(maximum)}`);
}

// The text for an empty list, and the columns.
const LISTS = {
  limits: ["", () => withNode([
    ["Setting", item => nameOf(item.setting), "wrap"],
    ["Used", describeUse, "number wrap"],
    ["", item => meter(item.used, item.maximum), "share optional"],
  ])],
  contents: ["", () => [
    ["Data", item => CONTENTS[item.kind], "wrap"],
    ["Kept in", item => item.place, "wrap"],
    ["Count", item => count(item.count), "number optional"],
    size,
  ]],
  backlogs: ["No session has a backlog.", () => withNode([
    ["Client ID", item => linkTo("client", item.client_id), "wrap"],
    ["State", item => (item.connected ? badge("connected", "ok") : badge("offline", "muted")), "optional"],
    ["Queued", item => count(item.queued), "number optional"],
    size,
    ["Limit", item => bytes(item.limit_bytes), "number"],
    ["Used", item => meter(item.bytes, item.limit_bytes), "share optional"],
  ])],
  logs: ["No queue or stream has a message.", () => [
    ["Name", item => linkTo(item.kind, item.name), "wrap"],
    ["Kind", item => item.kind],
    ["Messages", item => count(item.messages), "number optional"],
    size,
  ]],
  retained: ["No message is retained.", () => [
    ["Topic or branch", item => linkTo("topic", item.topic || "/#"), "wrap"],
    ["Messages", item => count(item.messages), "number"],
    size,
  ]],
  slowed: ["No publisher has had to wait.", () => withNode([
    ["Publisher", item => linkTo("client", item.publisher), "wrap"],
    ["Waits for", item => linkTo("client", item.subscriber), "wrap"],
    ["Times", item => count(item.count), "number optional"],
    ["Last", item => (item.waiting ? badge("now", "warning") : ago(item)), "number"],
  ])],
  refused: ["No client has been refused.", () => withNode([
    ["Cause", item => nameOf(item.cause), "wrap"],
    ["Times", item => count(item.count), "number"],
    ["Last", ago, "number"],
  ])],
};

function drawList(key, items) {
  const [emptyText, columns] = LISTS[key];
  render(byId(`capacity-${key}`), [items.length ? table(columns(), items, keyOf) : empty(emptyText)]);
}

function usage({ used_bytes: used, limit_bytes: limit, maximum_bytes: maximum }, nodeName) {
  return html("div", { key: nodeName },
    html("div", { class: "row spread" }, html("strong", {}, bytes(used)), onNode(nodeName)),
    meter(used, limit),
    html("p", { class: "note" }, `Stored data stops growing at ${bytes(limit)}. Live traffic may use up to ${bytes(maximum)}.`));
}

// Each node has its own sessions, but all have the same retained messages, queues and streams.
function addUpContents(own, all) {
  const total = field => all.filter(each => each.kind === "backlogs").reduce((sum, each) => sum + each[field], 0);
  return own.map(each => (each.kind === "backlogs" ? { ...each, count: total("count"), bytes: total("bytes") } : each));
}

async function refreshRetained() {
  const started = Date.now();
  if (started < measureRetainedAt) return;
  const items = await get("retained-sizes").then(answer => answer.items, () => null);
  measureRetainedAt = Date.now() + RETAINED_PAUSE_FACTOR * (Date.now() - started);
  if (items) drawList("retained", items);
  else render(byId("capacity-retained"), [empty("The retained messages cannot be read now.")]);
}

export async function refresh() {
  const { answers, missing } = await askEachNode(node => getFrom(node, "capacity"));
  const own = answers[0].answer;
  const joined = key => answers.flatMap(({ node, answer }) => answer[key].map(item => ({ ...item, node: node.name })));
  const largestFirst = items => items.sort((a, b) => b.bytes - a.bytes);
  const latestFirst = items => items.sort((a, b) => a.seconds_ago - b.seconds_ago);
  showMissing(byId("capacity-missing"), missing, "its memory and sessions are missing");
  render(byId("memory-usage"), answers.map(({ node, answer }) => usage(answer.memory, node.name)));
  const noDisk = answers[0].node.name ? "The limit of NATS is unknown." : "This broker has no store file.";
  render(byId("disk-usage"), [own.disk ? usage(own.disk) : html("p", { class: "muted" }, noDisk)]);
  drawList("contents", largestFirst(addUpContents(own.contents, joined("contents"))));
  drawList("backlogs", largestFirst(joined("backlogs")).slice(0, MAX_BACKLOGS));
  const isShared = limit => limit.setting.includes("retained");
  drawList("limits", [...joined("limits").filter(limit => !isShared(limit)), ...own.limits.filter(isShared)]);
  drawList("logs", own.logs);
  drawList("slowed", latestFirst(joined("slowed")));
  drawList("refused", joined("refused"));
  await refreshRetained();
}
