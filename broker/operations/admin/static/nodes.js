// The nodes of a cluster, and the notes that say which node a figure belongs to.

import { badge, byId, html, render } from "./dom.js";
import { count, duration } from "./format.js";
import { table } from "./table.js";

const LEVELS = { live: "ok", dead: "problem" };
const COLUMNS = [
  ["Node", node => html("span", { title: node.name },
    html("span", { class: "mono" }, node.name), node.is_self && html("span", { class: "muted" }, " (this node)"))],
  ["State", node => badge(node.state, LEVELS[node.state] ?? "muted")],
  ["ID", node => html("span", { class: "mono" }, node.id), "optional"],
  ["Uptime", node => (node.uptime === null ? null : duration(node.uptime)), "number optional"],
  ["MQTT clients", node => count(node.clients), "number"],
];

export let inCluster = false;

export function show({ node, nodes, values }) {
  inCluster = node !== null;
  for (const element of document.querySelectorAll(".cluster-only")) element.hidden = !inCluster;
  if (!inCluster) return;
  for (const element of document.querySelectorAll(".node-name")) render(element, [new Text(node)]);
  render(byId("node-list"), [table(COLUMNS, nodes, each => each.id)]);
  const value = name => count(values[`cluster/${name}`]);
  byId("node-health").textContent =
    `Log lag: ${value("lag")} · Retries: ${value("retries")} · Fences: ${value("fences")}`;
}
