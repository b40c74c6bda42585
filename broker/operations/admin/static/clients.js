// Every known device, connected clients, offline sessions and refusals, with a dialog for each client.

import { call, get } from "./api.js";
import { badge, byId, empty, facts, html, onSubmit, render } from "./dom.js";
import { askAbout } from "./explain.js";
import { bytes, count, dateTime, duration } from "./format.js";
import { inCluster } from "./nodes.js";
import { PagedTable, onSearch, table } from "./table.js";
import { offerBan } from "./users.js";

const STATE_LEVELS = { online: "ok", offline: "muted", refused: "problem" };
const dialog = byId("client-dialog");
const removeForm = byId("client-remove");
let selectedId;
let removal; // the kind of entry that the dialog's button removes

const link = ({ client_id: id }) => (id ? html("button", { class: "link mono", onclick: () => openDialog(id) }, id) : null);
const ago = (device, field) => (device[field] === null ? null : `${duration(Math.max(0, device.now - device[field]))} ago`);
const moment = (device, field) => (device[field] === null ? null : `${dateTime(device[field])} (${ago(device, field)})`);

function describeState(device) {
  const [since, reason] = {
    online: ["connected_at"],
    offline: ["left_at", device.left_reason],
    refused: ["refused_at", device.refused_reason],
  }[device.state];
  return [
    badge(device.state, STATE_LEVELS[device.state]),
    html("span", { class: "muted" }, ` ${ago(device, since) ?? ""}`),
    reason && html("small", { class: "lines" }, reason),
  ];
}

const KINDS = {
  devices: {
    path: "devices",
    emptyText: "No client has connected since the broker started.",
    columns: [
      ["Client ID", link, "wrap"],
      ["User", device => device.user_name, "optional"],
      ["State", describeState, "wrap reason"],
      ["Last active", device => ago(device, "active_at"), "optional"],
      ["Published", device => count(device.messages_received), "number optional"],
      ["Delivered", device => count(device.messages_sent), "number optional"],
    ],
  },
  connected: {
    path: "clients",
    emptyText: "No client is connected.",
    action: "Disconnect",
    columns: [
      ["Client ID", link, "wrap"],
      ["User", client => client.user_name, "optional"],
      ["Address", client => client.address, "optional"],
      ["Protocol", client => `${client.protocol} · ${client.transport}`, "optional"],
      ["Subscriptions", client => count(client.subscriptions), "number optional"],
      ["In flight", client => count(client.in_flight), "number optional"],
      ["Queued", client => count(client.queued), "number"],
      ["Dropped", client => count(client.dropped), "number"],
    ],
  },
  offline: {
    path: "sessions",
    query: { state: "offline" },
    emptyText: "No session is offline.",
    action: "Delete session",
    columns: [
      ["Client ID", link, "wrap"],
      ["User", session => session.user_name, "optional"],
      ["Subscriptions", session => count(session.subscriptions), "number optional"],
      ["Queued", session => count(session.queued), "number"],
      ["Size", session => bytes(session.message_bytes), "number optional"],
      ["Expires in", session => (session.expires_in === null ? "never" : duration(session.expires_in)), "number"],
    ],
  },
};
const REFUSAL_COLUMNS = [
  ["Client", item => [link(item), html("small", { class: "muted lines" }, item.address)], "wrap"],
  ["Reason", item => item.text, "wrap reason"],
  ["Times", item => count(item.count), "number"],
  ["Last", item => `${duration(item.seconds_ago)} ago`, "number optional"],
];
const columnsOf = kind => (inCluster ? [...kind.columns, ["Node", client => client.node, "optional"]] : kind.columns);

const clients = new PagedTable(byId("client-list"), () => {
  const kind = KINDS[byId("client-kind").value];
  return { ...kind, columns: columnsOf(kind), query: { ...kind.query, search: byId("client-search").value.trim() } };
});
const subscriptions = new PagedTable(byId("subscription-list"), () => ({
  path: "subscriptions",
  query: { client: selectedId },
  emptyText: "No MQTT subscriptions.",
  columns: [
    ["Topic filter", each => html("span", { class: "mono" }, each.filter), "wrap"],
    ["QoS", each => each.qos, "number"],
  ],
}));

function historyOf(device) {
  const repeats = device.refusals > 1 ? ` (${count(device.refusals)} times)` : "";
  return {
    State: badge(device.state, STATE_LEVELS[device.state]),
    User: device.user_name,
    Address: device.address,
    Connected: moment(device, "connected_at"),
    "Last active": moment(device, "active_at"),
    Published: count(device.messages_received),
    Delivered: count(device.messages_sent),
    Connections: count(device.connections),
    ...(device.left_at && { "Last left": `${moment(device, "left_at")}\n${device.left_reason}` }),
    ...(device.refused_at && { "Last refused": `${moment(device, "refused_at")}\n${device.refused_reason}${repeats}` }),
  };
}

async function openDialog(clientId) {
  selectedId = clientId;
  const find = path => get(`${path}/${encodeURIComponent(clientId)}`).catch(() => null);
  const [device, client, session] = await Promise.all(["devices", "clients", "sessions"].map(find));
  removal = client ? KINDS.connected : session && KINDS.offline;
  const details = removal ? columnsOf(removal).slice(1).map(([title, content]) => [title, content(client ?? session)]) : [];
  byId("client-name").textContent = clientId;
  render(byId("client-facts"), facts({ ...(device && historyOf(device)), ...Object.fromEntries(details) }));
  removeForm.reset();
  removeForm.elements.confirm.hidden = !removal;
  removeForm.elements.confirm.textContent = removal?.action ?? "";
  await subscriptions.restart();
  if (!byId("clients-page").hidden) dialog.showModal();
}

export async function refresh() {
  const [{ items }] = await Promise.all([get("refusals"), clients.refresh()]);
  render(byId("refusal-list"), [items.length ? table(REFUSAL_COLUMNS, items) : empty("No client has been refused.")]);
}

onSearch(byId("client-search"), () => clients.restart());
byId("client-kind").onchange = () => clients.restart();
byId("client-close").onclick = () => dialog.close();
byId("client-explain").onclick = () => askAbout(selectedId);
byId("client-ban").onclick = () => offerBan(selectedId);
onSubmit(removeForm, async () => {
  if (removal === KINDS.offline && !confirm("Delete this session with its subscriptions and queued messages?")) return;
  await call("DELETE", `${removal.path}/${encodeURIComponent(selectedId)}`);
  dialog.close();
  await refresh();
});
