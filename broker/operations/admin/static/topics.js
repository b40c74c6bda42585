// The topic tree, the selected topic, the live tail and the publish form. The broker samples only while this page polls.

import { onSubmit, perform, performing } from "./actions.js";
import { call, find, get, pathOf } from "./api.js";
import { badge, byId, empty, html, link, render } from "./dom.js";
import { bytes, count, counted, indentJson, quoted, shorten, time } from "./format.js";
import { goTo, linkTo, openers } from "./links.js";
import { onNode, showMissing } from "./nodes.js";
import { numbersIn, plot } from "./plot.js";
import { Tree } from "./tree.js";

const SHOWN_TAIL_MESSAGES = 100;
// A branch opens by itself if it is small, has few siblings and is near the top.
const OPEN_BRANCH = { topics: 20, siblings: 10, depth: 6 };
const RESTART_AFTER_MS = 5000; // the broker has stopped sampling by then, so the values may be out of date

const expanded = new Map(); // by path, for the branches that the user has clicked
let tree = new Tree("#");
let visible = new Set(); // the prefixes of the open branches
let lastUptime = 0;
let selected = null; // its path, its whole payloads and the plotted field
let paused = false;
let updating = null; // the update that a refresh has started, until it ends

export async function refresh(status) {
  if (paused) return;
  if (status.uptime < lastUptime) tree = Object.assign(new Tree(tree.query), { pinned: tree.pinned });
  lastUptime = status.uptime;
  if (Date.now() - tree.polledAt > RESTART_AFTER_MS) tree.history.clear();
  await tree.poll();
  // Loading a large tree must not delay the next poll, because the broker would stop sampling.
  if (updating) draw();
  else updating = act(update)().finally(() => { updating = null; });
}

// Draw the page, and again whenever something that it lacks has been loaded.
async function update() {
  const target = tree;
  await target.reloadIfDue(visible);
  for (;;) {
    draw();
    const missing = [...visible].filter(prefix => !target.branches.has(prefix));
    if (!missing.length || target !== tree) break;
    await Promise.all(missing.map(prefix => target.load(prefix)));
  }
  await loadWholePayloads();
}

// Run an action that nothing waits for. The next refresh reports a lost connection.
function act(action) {
  return (...args) => action(...args).catch(error => { byId("tree-note").textContent = error.message; });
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

function nodeRow({ name, path, below, liveTopics }, mayOpen, depth) {
  const topics = Math.max(liveTopics.length, below + liveTopics.filter(topic => !tree.describe(topic).retained).length);
  const isOpen = topics ? expanded.get(path) ?? (mayOpen && topics <= OPEN_BRANCH.topics) : undefined;
  const { latest, retained } = tree.describe(path);
  const onclick = act(({ detail }) => {
    if (topics) expanded.set(path, !isOpen);
    // A click with the mouse needs no help if the card is beside the tree. Opening a branch stays in the tree.
    return select(path, !topics && (detail === 0 || byId("tree").offsetWidth > innerWidth / 2));
  });
  return html("div", { key: name },
    html("button", { class: "node", title: path, "aria-expanded": isOpen, "aria-current": path === selected?.path, onclick },
      html("span", { class: "mono clip" }, shorten(name) || "(empty)"),
      html("span", { class: "value mono clip in" }, latest && preview(latest)),
      retained && badge(retained === latest ? "retained" : `retained: ${preview(retained)}`, "muted clip"),
      topics > 0 && html("small", { class: "muted" }, count(topics))),
    isOpen && html("div", { class: "branch" }, branchRows(`${path}/`, liveTopics, depth + 1)));
}

// ---- the selected topic

// `path` is null for no topic. With `takesFocus`, the card also scrolls into view.
async function select(path, takesFocus = false) {
  selected = path === null ? null : { path, whole: {} };
  tree.pinned = selected && { path };
  for (const { index } of path?.matchAll("/") ?? []) expanded.set(path.slice(0, index), true);
  byId("selected").querySelector("output").replaceChildren();
  draw();
  if (takesFocus) {
    byId("selected-close").focus({ preventScroll: true });
    const { top, bottom } = byId("selected").getBoundingClientRect();
    if (top < 0 || bottom > innerHeight) byId("selected").scrollIntoView();
  }
  await tree.loadPinned();
  await update();
}

function closeSelected() {
  byId("tree").querySelector('[aria-current="true"]')?.focus();
  return select(null);
}

const describeSelected = () => tree.describe(selected.path, tree.pinned?.branch);

// Return the topic's latest message and its retained one, if they differ, by the route that has the whole payload.
function selectedMessages() {
  const { latest, retained } = describeSelected();
  return Object.entries({ topics: latest === retained ? null : latest, retained }).filter(([, message]) => message);
}

async function loadWholePayloads() {
  const target = selected;
  for (const [route, message] of target ? selectedMessages() : []) {
    const version = JSON.stringify([message.key, message.size, message.checksum]);
    if (!message.truncated || target.whole[route]?.version === version) continue;
    const nodeId = route === "topics" && !message.node.is_self ? message.node.id : "";
    target.whole[route] = { version, message: { ...message, ...await find(route, target.path, nodeId) } };
    drawSelected();
  }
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

function describeMessage([route, sample]) {
  // The previous whole payload stays until the next one has arrived, so that the text does not jump.
  const message = (sample.truncated && selected.whole[route]?.message) || sample;
  const origin = message.time && [
    ` · ${time(message.time)} from `, linkTo("client", message.client_id) ?? "the broker", onNode(message.node.name),
  ];
  return html("div", { key: route },
    html("pre", {}, indentJson(preview(message))),
    html("p", { class: "note" }, route === "retained" ? "Retained" : "Not retained", origin, ` · QoS ${message.qos} · ${bytes(message.size)}`));
}

function describeAbsence(below) {
  if (!tree.pinned?.branch) return "Loading…";
  const text = "This topic has no retained message and no live value.";
  return below ? `${text} The branch below it has ${counted(below, "retained message")}.` : text;
}

function drawSelected() {
  byId("selected").hidden = !selected;
  if (!selected) return;
  render(byId("selected-name"), [new Text(selected.path || "(empty)")]);
  const messages = selectedMessages().map(describeMessage);
  const { retained, below } = describeSelected();
  const note = html("p", { class: "muted" }, describeAbsence(below));
  render(byId("selected-message"), messages.length ? messages : [note]);
  drawPlot();
  byId("delete-retained").hidden = !retained && !below;
  byId("delete-message").disabled = !retained;
  byId("delete-branch").disabled = !below;
}

async function showDeletion(isDeleted) {
  await tree.poll();
  tree.forgetRetained(isDeleted);
  await update();
}

async function deleteMessage() {
  const { path } = selected;
  if (!confirm(`Delete the retained message of ${quoted(path)}? Subscribers receive an empty message.`)) return "";
  await call("DELETE", pathOf("retained", path));
  await showDeletion(topic => topic === path);
  return "Deleted the retained message.";
}

async function deleteBranch() {
  const { path } = selected;
  // The tree may be filtered or out of date, so count what would really be deleted.
  const filter = `${path}/#`;
  const [first] = (await get("retained-tree", { filter })).items;
  const total = first ? first.below + Boolean(first.message) : 0;
  const question = `Delete all that is retained in this branch? That is now ${counted(total, "retained message")} in ${quoted(filter)}.`;
  if (!confirm(`${question} Subscribers receive an empty message for each.`)) return "";
  let deleted = 0;
  for (let more = true; more && deleted < total;) {
    const result = await call("DELETE", `retained?${new URLSearchParams({ filter })}`);
    deleted += result.deleted;
    more = result.more;
  }
  await showDeletion(topic => `${topic}/`.startsWith(`${path}/`));
  return `Deleted ${count(deleted)}.`;
}

// ---- the page

function drawTail() {
  const messages = tree.tail.filter(({ topic }) => !selected || `${topic}/`.startsWith(`${selected.path}/`));
  const rows = messages.slice(-SHOWN_TAIL_MESSAGES).reverse().map(message =>
    html("div", { key: message.key, class: "message mono" },
      html("span", { class: "muted" }, time(message.time)),
      // These rows move too fast for the keyboard, which finds each topic in the tree.
      html("span", { class: "clip" }, Object.assign(link(message.topic, act(() => select(message.topic, true))), { tabIndex: -1 })),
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
  showMissing(byId("topics-missing"), tree.missing, "the live messages of its clients are missing");
  drawSelected();
  drawTail();
}

function setPaused(value) {
  paused = value;
  byId("pause").textContent = paused ? "Resume" : "Pause";
}

async function watch(query, path) {
  const next = new Tree(query);
  await next.poll();
  tree = next;
  setPaused(false);
  await select(path, path !== null);
}

async function openTopic(name) {
  const isFilter = /[+#]/.test(name);
  const { filter } = byId("watch").elements;
  filter.value = isFilter ? name : `${name}/#`;
  selected = null;
  byId("selected").hidden = true;
  await goTo("topics");
  filter.focus();
  await perform(filter, () => watch(filter.value, isFilter ? null : name));
}

openers.topic = openTopic;
byId("pause").onclick = () => setPaused(!paused);
byId("selected-close").onclick = act(closeSelected);
byId("selected").onkeydown = act(async ({ key }) => key === "Escape" && closeSelected());
byId("plot-field").onchange = ({ target }) => {
  selected.field = target.value;
  drawPlot();
};
byId("delete-message").onclick = performing(deleteMessage);
byId("delete-branch").onclick = performing(deleteBranch);
onSubmit(byId("watch"), ({ filter }) => watch(filter, null));
onSubmit(byId("publish"), async ({ topic, payload, qos, retain }) => {
  const { matched } = await call("POST", "publish", { topic, payload, qos: Number(qos), retain: Boolean(retain) });
  return matched ? "Published." : "Published. No subscription matches.";
});
