// The nodes of a cluster: their list and dialog, and the requests that ask each of them about itself.

import { performing } from "./actions.js";
import { call, get, pathOf } from "./api.js";
import { LiveDialog } from "./dialog.js";
import { badge, byId, facts, html, render } from "./dom.js";
import { bytes, count, duration, quoted } from "./format.js";
import { linkTo, openers } from "./links.js";
import { missingNotes, olderNodes, table } from "./table.js";

const LEVELS = { live: "ok", silent: "warning", dead: "problem" };
const state = node => badge(node.state, LEVELS[node.state] ?? "muted");
const lastHeard = node => (node.silent_for === null ? null : `${duration(node.silent_for)} ago`);
const COLUMNS = [
  ["Node", node => [linkTo("node", node.name), node.is_self && html("span", { class: "muted" }, " (this node)")], "wrap"],
  ["State", node => [state(node), lastHeard(node) && html("small", { class: "muted lines" }, `last heard ${lastHeard(node)}`)], "wrap"],
  ["ID", node => html("span", { class: "mono" }, node.id), "optional"],
  ["Uptime", node => (node.uptime === null ? null : duration(node.uptime)), "number optional"],
  ["MQTT clients", node => count(node.clients), "number"],
];
const SINGLE_BROKER = { name: null, is_self: true };

let members = [];
export let inCluster = false;

export function show({ node, nodes }) {
  inCluster = node !== null;
  members = nodes;
  olderNodes.clear();
  nodes.filter(each => each.is_older && each.state === "live").forEach(each => olderNodes.add(each.name));
  for (const element of document.querySelectorAll(".cluster-only")) element.hidden = !inCluster;
  if (inCluster) render(byId("node-list"), [table(COLUMNS, nodes, each => each.id)]);
}

export const absentNodes = () => members.filter(node => !node.is_self && !["live", "stopped"].includes(node.state)).map(node => node.name);
export const getFrom = (node, path, query) => get(path, query, node.is_self ? "" : node.id);

// Return the `answers` of `ask(node)` with this node's first, each as { node, answer }, and the names of the `missing` nodes.
export async function askEachNode(ask) {
  const own = members.find(node => node.is_self) ?? SINGLE_BROKER;
  const others = members.filter(node => node !== own && node.state !== "dead" && node.state !== "stopped");
  const tryOther = node => (node.state === "live" ? ask(node).catch(() => null) : null);
  const answers = await Promise.all([ask(own), ...others.map(tryOther)]);
  const all = [own, ...others].map((node, index) => ({ node, answer: answers[index] }));
  return { answers: all.filter(each => each.answer), missing: all.filter(each => !each.answer).map(each => each.node.name) };
}

export const showMissing = (element, names, effect) => render(element, missingNotes(names, effect));
export const onNode = name => (name ? html("span", {}, html("span", { class: "muted" }, " on node "), linkTo("node", name)) : null);

// Add the column for each item's `node`. A phone has no room for it, and shows the node in the first column.
export function withNode(columns) {
  if (!inCluster) return columns;
  const [[title, content, classes], ...others] = columns;
  const first = item => [content(item), html("small", { class: "narrow lines" }, onNode(item.node))].flat();
  return [[title, first, classes], ...others, ["Node", item => linkTo("node", item.node), "optional"]];
}

// ---- the dialog

// Nodes without a fixed port can share a name. A dead one is then the one to look at.
async function loadNode(name) {
  const named = (await get("status")).nodes.filter(each => each.name === name);
  const node = named.find(each => each.state === "dead") ?? named[0];
  if (!node) throw Object.assign(new Error("This node is no longer part of the cluster."), { status: 404 });
  return { node, status: node.is_self || node.state === "live" ? await getFrom(node, "status").catch(() => null) : null };
}

function drawNode({ node, status }) {
  const value = name => count(status.values[`cluster/${name}`]);
  render(byId("node-facts"), facts({
    State: state(node),
    ID: node.id,
    ...(lastHeard(node) && { "Last heard": lastHeard(node) }),
    ...(status && {
      Ready: status.problem ? html("span", { class: "problem" }, `no: ${status.problem}`) : "yes",
      Version: status.version,
      Uptime: duration(status.uptime),
      Listeners: status.listeners.join("\n"),
      "MQTT clients": count(status.values["clients/connected"]),
      Memory: `${bytes(status.values["store/messages/bytes"])} of ${bytes(status.memory_limit)}`,
      NATS: `log lag ${value("lag")}, retries ${value("retries")}, fences ${value("fences")}`,
    }),
  }));
  byId("node-dismiss").hidden = byId("node-advice").hidden = node.state !== "dead";
}

const dialog = new LiveDialog(byId("node-dialog"), loadNode, drawNode);

async function dismiss() {
  if (!confirm(`Stop listing the dead node ${quoted(dialog.subject)}? It can still join again.`)) return;
  await call("DELETE", pathOf("nodes", dialog.subject));
  dialog.close();
}

openers.node = name => dialog.open(name, name);
byId("node-dismiss").onclick = performing(dismiss);
byId("node-devices").onclick = () => openers.devices(dialog.subject);
