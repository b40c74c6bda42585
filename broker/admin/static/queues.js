// Queues, their consumers, and how far those are behind.

import { badge, byId, html } from "./dom.js";
import { bytes, count } from "./format.js";
import { PagedTable, onSearch } from "./table.js";

const name = item => html("div", { class: "mono clip", title: item.name }, item.name);
const lag = item => badge(count(item.lag), item.lag ? "warning" : "ok");
const perQueue = content => client => client.subscribed_to.map(cursor => html("div", {}, content(cursor)));

const queues = new PagedTable(byId("queue-list"), () => ({
  path: "queues",
  query: { search: byId("queue-search").value.trim() },
  emptyText: "There are no queues. Publish to $queue/NAME to create one.",
  columns: [
    ["Queue", name],
    ["Messages", queue => count(queue.messages), "number"],
    ["Size", queue => bytes(queue.bytes), "number optional"],
    ["Newest index", queue => count(queue.indexes.newest), "number optional"],
    ["Consumers", queue => count(queue.consumers), "number optional"],
    ["Lag", queue => (queue.consumers ? lag(queue) : null), "number"],
  ],
}));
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

export const refresh = () => Promise.all([queues.refresh(), consumers.refresh()]);

onSearch(byId("queue-search"), () => queues.restart());
