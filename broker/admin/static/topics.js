// The topic tree, the live tail and the publish form. The broker samples only while this page polls.

import { call, get } from "./api.js";
import { badge, byId, empty, html, onSubmit, render } from "./dom.js";
import { bytes, count, time } from "./format.js";

const MAX_TOPICS = 3000;
const MAX_TAIL_MESSAGES = 1000;
const SHOWN_TAIL_MESSAGES = 100;
const MAX_DEPTH = 12; // deeper levels are shown as one
const OPEN_BRANCH_TOPICS = 20; // larger branches start collapsed
const RESTART_AFTER_MS = 5000; // the broker has stopped sampling by then, so the values may be out of date
const collator = new Intl.Collator("en", { numeric: true });

const expanded = new Map(); // by path, for the branches that the user has clicked
let watch = newWatch("#");
let selected = null;
let paused = false;

function newWatch(filter) {
  return { filter, latest: new Map(), tail: [], sequence: 0, incomplete: false, sampled: false, polledAt: 0, uptime: 0 };
}

async function poll(target) {
  const { filter, latest } = target;
  const live = await get("topics", { filter, after: target.sequence });
  if (!target.polledAt) {
    const retained = await get("retained", { filter, limit: 1000 });
    retained.items.forEach(message => latest.set(message.topic, { ...message, retain: true }));
    target.incomplete = retained.next !== null;
  }
  for (const message of live.topics) {
    latest.delete(message.topic);
    if (message.size || !message.retain) latest.set(message.topic, message);
  }
  target.incomplete ||= live.overflowed || latest.size > MAX_TOPICS;
  [...latest.keys()].slice(0, -MAX_TOPICS).forEach(topic => latest.delete(topic));
  target.tail = [...target.tail, ...live.tail].slice(-MAX_TAIL_MESSAGES);
  target.sampled ||= live.sampled;
  target.sequence = live.sequence;
  target.polledAt = Date.now();
}

export async function refresh({ uptime }) {
  if (paused) return;
  if (uptime < watch.uptime || Date.now() - watch.polledAt > RESTART_AFTER_MS) watch = newWatch(watch.filter);
  watch.uptime = uptime;
  await poll(watch);
  draw();
}

function buildTree() {
  const root = { children: new Map() };
  for (const [topic, message] of watch.latest) {
    const levels = topic.split("/");
    if (levels.length > MAX_DEPTH) levels.push(levels.splice(MAX_DEPTH).join("/"));
    let node = root;
    for (const name of levels) {
      const path = node === root ? name : `${node.path}/${name}`;
      if (!node.children.has(name)) node.children.set(name, { name, path, children: new Map(), topics: 0 });
      node = node.children.get(name);
      node.topics += 1;
    }
    node.message = message;
  }
  return root;
}

function preview({ payload, encoding, truncated }) {
  return (encoding === "base64" ? "base64:" : "") + payload + (truncated ? "…" : "");
}

function childRows(parent) {
  return [...parent.children.values()].sort((a, b) => collator.compare(a.name, b.name)).map(nodeRow);
}

function nodeRow(node) {
  const { name, path, message, topics } = node;
  const isBranch = node.children.size > 0;
  const isOpen = isBranch ? expanded.get(path) ?? topics <= OPEN_BRANCH_TOPICS : undefined;
  const onclick = () => {
    if (isBranch) expanded.set(path, !isOpen);
    select(path);
  };
  return html("div", {},
    html("button", { class: "node", title: path, "aria-expanded": isOpen, "aria-current": path === selected, onclick },
      html("span", { class: "mono clip" }, name || "(empty)"),
      html("span", { class: "value mono clip in" }, message && preview(message)),
      message?.retain && badge("retained", "muted"),
      isBranch && html("small", { class: "muted" }, count(topics))),
    isOpen && html("div", { class: "branch" }, childRows(node)));
}

function select(path) {
  selected = path;
  draw();
}

function drawSelected() {
  byId("selected").hidden = selected === null;
  const message = watch.latest.get(selected);
  const content = [
    html("div", { class: "row heading" },
      html("h2", { class: "mono" }, selected),
      html("button", { onclick: () => select(null) }, "Show all")),
  ];
  if (message) {
    const origin = message.time ? `${time(message.time)} from ${message.client_id || "the broker"}` : "Retained";
    content.push(
      html("pre", {}, preview(message)),
      html("p", { class: "note" }, `${origin} · QoS ${message.qos} · ${bytes(message.size)}`));
  } else {
    content.push(html("p", { class: "muted" }, "The tail shows the topics in this branch."));
  }
  render(byId("selected"), content);
}

function drawTail() {
  const messages = watch.tail.filter(({ topic }) => selected === null || `${topic}/`.startsWith(`${selected}/`));
  const rows = messages.slice(-SHOWN_TAIL_MESSAGES).reverse().map(message =>
    html("div", { class: "message mono" },
      html("span", { class: "muted" }, time(message.time)),
      html("span", { class: "clip", title: message.topic }, message.topic),
      html("span", { class: "clip in", title: preview(message) }, preview(message))));
  render(byId("tail"), rows.length ? rows : [empty("Waiting for messages.")]);
}

function draw() {
  const rows = childRows(buildTree());
  render(byId("tree"), rows.length ? rows : [empty("No retained or live message matches the filter yet.")]);
  byId("tree-note").textContent =
    (watch.incomplete ? "There are too many topics to show them all. " : "") +
    (watch.sampled ? "Heavy traffic was sampled, so some values may be out of date. " : "") +
    (watch.incomplete || watch.sampled ? "Try a narrower filter." : "");
  drawSelected();
  drawTail();
}

function setPaused(value) {
  paused = value;
  byId("pause").textContent = paused ? "Resume" : "Pause";
}

byId("pause").onclick = () => setPaused(!paused);
onSubmit(byId("watch"), async ({ filter }) => {
  const next = newWatch(filter);
  await poll(next);
  watch = next;
  setPaused(false);
  select(null);
});
onSubmit(byId("publish"), async ({ topic, payload, qos, retain }) => {
  const { matched } = await call("POST", "publish", { topic, payload, qos: Number(qos), retain: Boolean(retain) });
  return matched ? "Published." : "Published. No subscription matches.";
});
