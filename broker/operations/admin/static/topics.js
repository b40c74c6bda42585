// The topic tree, the selected topic, the live tail and the publish form. The broker samples only while this page polls.

import { call, get } from "./api.js";
import { badge, byId, empty, html, onSubmit, render } from "./dom.js";
import { bytes, count, indentJson, time } from "./format.js";
import { numbersIn, plot } from "./plot.js";
import { Tree } from "./tree.js";

const SHOWN_TAIL_MESSAGES = 100;
// A branch opens by itself if it is small, has few siblings and is near the top.
const OPEN_BRANCH = { topics: 20, siblings: 10, depth: 6 };
const RESTART_AFTER_MS = 5000; // the broker has stopped sampling by then, so the values may be out of date

const expanded = new Map(); // by path, for the branches that the user has clicked
let tree = new Tree("#");
let visible = new Set(); // the prefixes of the open branches
let lastStatus = { uptime: 0, values: {} };
let selected = null; // its path, its whole message and the plotted field
let paused = false;
let updating = null; // the update that a refresh has started, until it ends

export async function refresh(status) {
  if (paused) return;
  const retainedCount = ({ values }) => values["retained messages/count"];
  if (status.uptime < lastStatus.uptime) tree = new Tree(tree.query);
  const hasGap = Date.now() - tree.polledAt > RESTART_AFTER_MS;
  if (hasGap) tree.history.clear();
  tree.isStale ||= hasGap || retainedCount(status) !== retainedCount(lastStatus);
  lastStatus = status;
  await tree.poll();
  // Loading a large tree must not delay the next poll, because the broker would stop sampling.
  if (updating) draw();
  else updating = act(update)().finally(() => { updating = null; });
}

// Draw the page, and again whenever something that it lacks has been loaded.
async function update() {
  const target = tree;
  await target.reloadIfStale(visible);
  for (;;) {
    draw();
    const missing = [...visible].filter(prefix => !target.branches.has(prefix));
    if (!missing.length || target !== tree) break;
    await Promise.all(missing.map(prefix => target.load(prefix)));
  }
  await loadWholePayload();
}

// Run an action that nothing waits for. The next refresh reports a lost connection.
function act(action) {
  return () => action().catch(error => { byId("tree-note").textContent = error.message; });
}

function preview({ payload, encoding, truncated }) {
  return (encoding === "base64" ? "base64:" : "") + payload + (truncated ? "…" : "");
}

// ---- the tree

function branchRows(prefix, liveTopics, depth) {
  visible.add(prefix);
  const nodes = tree.children(prefix, liveTopics);
  const mayOpen = nodes.length <= OPEN_BRANCH.siblings && depth < OPEN_BRANCH.depth;
  const rows = nodes.map(node => nodeRow(node, mayOpen, depth));
  const branch = tree.branches.get(prefix);
  if (!branch) rows.push(html("p", { class: "node muted" }, "Loading…"));
  if (branch?.remaining) {
    const onclick = act(() => tree.loadMore(prefix).then(update));
    rows.push(html("button", { class: "node link", onclick }, `Show more (${count(branch.remaining)} left)`));
  }
  return rows;
}

function nodeRow({ name, path, below, liveTopics, retained, live }, mayOpen, depth) {
  const topics = Math.max(liveTopics.length, below + liveTopics.filter(topic => !tree.history.get(topic).at(-1).retain).length);
  const isOpen = topics ? expanded.get(path) ?? (mayOpen && topics <= OPEN_BRANCH.topics) : undefined;
  const message = live ?? retained;
  const onclick = act(() => {
    if (topics) expanded.set(path, !isOpen);
    return select(path);
  });
  return html("div", {},
    html("button", { class: "node", title: path, "aria-expanded": isOpen, "aria-current": path === selected?.path, onclick },
      html("span", { class: "mono clip" }, name || "(empty)"),
      html("span", { class: "value mono clip in" }, message && preview(message)),
      (retained || live?.retain) && badge("retained", "muted"),
      topics > 0 && html("small", { class: "muted" }, count(topics))),
    isOpen && html("div", { class: "branch" }, branchRows(`${path}/`, liveTopics, depth + 1)));
}

// ---- the selected topic

function select(path) {
  selected = path === null ? null : { path };
  byId("delete-retained").querySelector("output").value = "";
  return update();
}

function selectedMessage() {
  return tree.history.get(selected.path)?.at(-1) ?? tree.level(selected.path)?.message;
}

async function loadWholePayload() {
  const target = selected;
  const message = target && selectedMessage();
  if (!message?.truncated || target.whole?.of === message) return;
  const route = message.sequence && !message.retain ? "topics" : "retained";
  const whole = await get(`${route}/${encodeURIComponent(target.path)}`).catch(error => {
    if (error.status !== 404) throw error;
    return message;
  });
  target.whole = { of: message, message: { ...message, ...whole } };
  drawSelected();
}

function drawPlot() {
  const messages = tree.history.get(selected.path) ?? [];
  const series = messages.map(message => ({ time: message.time, numbers: numbersIn(message) }));
  const fields = [...(series.findLast(each => each.numbers.size)?.numbers.keys() ?? [])];
  const field = fields.includes(selected.field) ? selected.field : fields[0];
  const chooser = byId("plot-field");
  chooser.hidden = !field;
  render(chooser, fields.map(name => html("option", { value: name }, name)));
  chooser.value = field;
  const points = series.filter(each => each.numbers.has(field)).map(each => ({ time: each.time, value: each.numbers.get(field) }));
  render(byId("plot"), points.length ? [plot(points, byId("selected-message").clientWidth)] : []);
}

function drawSelected() {
  byId("selected").hidden = !selected;
  if (!selected) return;
  byId("selected-name").textContent = selected.path || "(empty)";
  const latest = selectedMessage();
  // The previous whole payload stays until the next one has arrived, so that the text does not jump.
  const message = (latest?.truncated && selected.whole?.message) || latest;
  const origin = message?.time ? `${time(message.time)} from ${message.client_id || "the broker"}` : "Retained";
  render(byId("selected-message"), message
    ? [html("pre", {}, indentJson(preview(message))), html("p", { class: "note" }, `${origin} · QoS ${message.qos} · ${bytes(message.size)}`)]
    : [html("p", { class: "muted" }, "The tail shows the topics in this branch.")]);
  drawPlot();
  const level = tree.level(selected.path);
  const button = byId("delete-retained").querySelector("button");
  button.hidden = !(level || latest?.retain);
  button.textContent = level?.below ? "Delete retained branch" : "Delete retained message";
}

async function deleteSelected() {
  const { path } = selected;
  // The tree may be filtered or out of date, so count what would really be deleted.
  const filter = `${path}/#`;
  const [first] = (await get("retained-tree", { filter })).items;
  const total = first ? first.below + Boolean(first.message) : 0;
  const question = total === 1 ? "1 retained message" : `${count(total)} retained messages`;
  if (!confirm(`Delete ${question} in ${filter}? Subscribers receive an empty message for each.`)) return "";
  let deleted = 0;
  for (let more = true; more && deleted < total;) {
    const result = await call("DELETE", `retained?${new URLSearchParams({ filter })}`);
    deleted += result.deleted;
    more = result.more;
  }
  await tree.poll();
  tree.forgetRetained(path);
  await update();
  return `Deleted ${count(deleted)}.`;
}

// ---- the page

function drawTail() {
  const messages = tree.tail.filter(({ topic }) => !selected || `${topic}/`.startsWith(`${selected.path}/`));
  const rows = messages.slice(-SHOWN_TAIL_MESSAGES).reverse().map(message =>
    html("div", { class: "message mono" },
      html("span", { class: "muted" }, time(message.time)),
      html("span", { class: "clip", title: message.topic }, message.topic),
      html("span", { class: "clip in", title: preview(message) }, preview(message))));
  render(byId("tail"), rows.length ? rows : [empty("Waiting for messages.")]);
}

function draw() {
  visible = new Set();
  const rows = branchRows("", [...tree.history.keys()], 0);
  render(byId("tree"), rows.length ? rows : [empty("No retained or live message matches the filter yet.")]);
  byId("tree-note").textContent =
    (tree.overflowed ? "Of the topics without a retained message, only the most recent are shown. " : "") +
    (tree.sampled ? "Heavy traffic was sampled, so some values may be out of date. " : "") +
    (tree.overflowed || tree.sampled ? "A narrower filter shows more." : "");
  drawSelected();
  drawTail();
}

function setPaused(value) {
  paused = value;
  byId("pause").textContent = paused ? "Resume" : "Pause";
}

byId("pause").onclick = () => setPaused(!paused);
byId("selected-close").onclick = act(() => select(null));
byId("plot-field").onchange = ({ target }) => {
  selected.field = target.value;
  drawPlot();
};
onSubmit(byId("delete-retained"), deleteSelected);
onSubmit(byId("watch"), async ({ filter }) => {
  const next = new Tree(filter);
  await next.poll();
  tree = next;
  setPaused(false);
  await select(null);
});
onSubmit(byId("publish"), async ({ topic, payload, qos, retain }) => {
  const { matched } = await call("POST", "publish", { topic, payload, qos: Number(qos), retain: Boolean(retain) });
  return matched ? "Published." : "Published. No subscription matches.";
});
