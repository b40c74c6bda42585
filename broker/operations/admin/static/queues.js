// Queues and streams, with a dialog to trim or delete one, and how far the consumers are behind.

import { call, get } from "./api.js";
import { openDeadLetters } from "./dead-letters.js";
import { badge, byId, facts, html, onSubmit, render } from "./dom.js";
import { bytes, count } from "./format.js";
import { PagedTable, onSearch } from "./table.js";

const dialog = byId("log-dialog");
const trimForm = byId("log-trim");
const deleteForm = byId("log-delete");
let selected; // { kind, path }

const name = item => html("div", { class: "mono clip", title: item.name }, item.name);
const lag = item => badge(count(item.lag), item.lag ? "warning" : "ok");
const deadLetters = ({ name, dead_letters }) =>
  dead_letters ? html("button", { class: "link", onclick: () => openDeadLetters(name) }, count(dead_letters)) : null;
const perQueue = content => client => client.subscribed_to.map(cursor => html("div", {}, content(cursor)));

// `kind` is "queue" or "stream".
function logTable(kind, title, emptyText, moreColumns) {
  const search = byId(`${kind}-search`);
  const largest = byId(`${kind}-largest`);
  const link = log => html("button", { class: "link mono", onclick: () => openDialog(kind, log) }, log.name);
  const table = new PagedTable(byId(`${kind}-list`), () => ({
    path: `${kind}s`,
    query: { search: search.value.trim(), order: largest.checked ? "largest" : "oldest" },
    emptyText,
    columns: [
      [title, link, "wrap"],
      ["Messages", log => count(log.messages), "number"],
      ["Size", log => bytes(log.bytes), kind === "queue" ? "number optional" : "number"],
      ["Newest index", log => count(log.indexes.newest), "number optional"],
      ...moreColumns,
    ],
  }));
  onSearch(search, () => table.restart());
  largest.onchange = () => table.restart();
  return table;
}

const queues = logTable("queue", "Queue", "There are no queues. Publish to $queue/NAME to create one.", [
  ["Consumers", queue => count(queue.consumers), "number optional"],
  ["Lag", queue => (queue.consumers ? lag(queue) : null), "number"],
  ["Waiting", queue => (queue.waiting ? count(queue.waiting) : null), "number"],
  ["Dead", deadLetters, "number"],
]);
const streams = logTable("stream", "Topic", "There are no streams. Subscribe to $stream/TOPIC to create one.", []);
const consumers = new PagedTable(byId("consumer-list"), () => ({
  path: "queue-clients",
  emptyText: "No consumer is registered.",
  columns: [
    ["Consumer", name],
    ["State", client => (client.session ? badge("active", "ok") : badge("offline", "muted"))],
    ["Queue", perQueue(name)],
    ["Acknowledged up to", perQueue(cursor => count(cursor.ack_floor)), "number optional"],
    ["Lag", perQueue(lag), "number"],
  ],
}));

const handlerList = html("div", { id: "handler-list" });
const handlerNote = html("p", { class: "note" }, "Calls are counted since this broker or node started.");
const handlerCard = html("div", { class: "card" }, html("h2", {}, "Handlers"), handlerList, handlerNote);
handlerCard.hidden = true;
byId("queue-list").closest(".card").before(handlerCard);
const meanTime = ({ calls, microseconds }) => (calls ? `${(microseconds / calls / 1000).toFixed(1)} ms` : null);
const handlers = new PagedTable(handlerList, () => ({
  path: "handlers",
  query: { forwards: "false" },
  emptyText: "There are no handlers.",
  columns: [
    ["Queue", name],
    ["State", handler => (handler.active ? badge("active", "ok") : badge("no worker", "warning")), "optional"],
    ["Calls", handler => count(handler.calls), "number optional"],
    ["Failures", handler => count(handler.failures), "number"],
    ["Mean time", meanTime, "number optional"],
    ["Lag", lag, "number"],
    ["Dead", deadLetters, "number"],
  ],
}));

async function refreshHandlers() {
  await handlers.refresh();
  handlerCard.hidden = !handlerList.querySelector(".mono");
}

function showFacts({ messages, indexes, epoch, ...log }) {
  const range = messages ? `${count(indexes.oldest)} to ${count(indexes.newest)}` : null;
  render(byId("log-facts"), facts({ Messages: count(messages), Size: bytes(log.bytes), Indexes: range, Epoch: epoch }));
}

function openDialog(kind, log) {
  selected = { kind, path: encodeURIComponent(log.name) };
  byId("log-name").textContent = log.name;
  showFacts(log);
  trimForm.reset();
  deleteForm.reset();
  for (const output of dialog.querySelectorAll("output")) output.value = "";
  deleteForm.elements.confirm.textContent = `Delete ${kind}`;
  dialog.showModal();
}

export const refresh = () => Promise.all([refreshHandlers(), queues.refresh(), consumers.refresh(), streams.refresh()]);

byId("log-close").onclick = () => dialog.close();
onSubmit(trimForm, async ({ keep }) => {
  const { kind, path } = selected;
  if (!confirm(`Delete all but the newest ${Number(keep)} messages, whether or not they have been read?`)) return;
  const { deleted } = await call("DELETE", `${kind}-messages/${path}?keep=${Number(keep)}`);
  const log = await get(`${kind}s/${path}`);
  showFacts(log);
  const rest = log.waiting ? ` ${count(log.waiting)} waiting jobs will still run.` : "";
  return `Deleted ${count(deleted)} messages.${rest}`;
});
onSubmit(deleteForm, async () => {
  const { kind, path } = selected;
  const contents = kind === "queue" ? "messages and waiting jobs" : "messages";
  if (!confirm(`Delete this ${kind} with its ${contents}?`)) return;
  await call("DELETE", `${kind}s/${path}`);
  dialog.close();
  await refresh();
});
