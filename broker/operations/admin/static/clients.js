// Every known device, connected clients, offline sessions and refusals, with a dialog for each client.

import { call, get } from "./api.js";
import { GROUPS, groupLinks } from "./device-groups.js";
import { badge, byId, empty, facts, html, onSubmit, render } from "./dom.js";
import { askAbout } from "./explain.js";
import { bytes, count, dateTime, duration } from "./format.js";
import { inCluster } from "./nodes.js";
import { PagedTable, onSearch, table } from "./table.js";
import { offerBan } from "./users.js";

const STATE_LEVELS = { online: "ok", offline: "muted", refused: "problem" };
const dialog = byId("client-dialog");
const removeForm = byId("client-remove");
const order = byId("device-order");
let group = "all";
let selectedId;
let removal; // the kind of entry that the dialog's button removes

const link = ({ client_id: id }) => (id ? html("button", { class: "link mono", onclick: () => openDialog(id) }, id) : null);
const ago = (device, field) => (device[field] === null ? null : `${duration(Math.max(0, device.now - device[field]))} ago`);
const moment = (device, field) => (device[field] === null ? null : `${dateTime(device[field])} (${ago(device, field)})`);

function lastDenial(device) {
  const isWrite = device.denied_write_at >= device.denied_read_at;
  return isWrite ? `may not publish to ${device.denied_write_topic}` : `may not read ${device.denied_read_topic}`;
}

function denialsOf(device, action) {
  const field = `denied_${action}`;
  return `${count(device[`${field}s`])}, most recently ${device[`${field}_topic`]}\n${moment(device, `${field}_at`)}`;
}

function sortButton(title, name) {
  const onclick = () => {
    order.value = order.value === name ? `-${name}` : name;
    clients.restart();
  };
  return html("button", { class: "link", onclick }, title, { [name]: " ▾", [`-${name}`]: " ▴" }[order.value]);
}

function describeState(device) {
  const [since, reason] = {
    online: ["connected_at"],
    offline: ["left_at", device.left_reason],
    refused: ["refused_at", device.refused_reason],
  }[device.state];
  const time = ago(device, since) ?? "";
  return [
    badge(device.state, STATE_LEVELS[device.state]),
    html("span", { class: "muted" }, device.state === "online" && time ? ` for ${time.replace(/ ago$/, "")}` : ` ${time}`),
    reason && html("small", { class: "lines" }, reason),
    device.is_denied && html("small", { class: "lines problem" }, badge("denied", "problem"), " ", lastDenial(device)),
  ];
}

function showUserOnPhone({ user_name: name, client_id: id }) {
  return name && name !== id && html("div", { class: "narrow muted" }, name);
}

const KINDS = {
  devices: {
    path: "devices",
    emptyText: "There is no such device.",
    columns: [
      ["Client ID", device => [link(device), showUserOnPhone(device)], "wrap"],
      ["User", device => device.user_name, "optional"],
      ["State", describeState, "wrap reason"],
      ["Last active", device => ago(device, "active_at"), "optional"],
      ["Published", device => count(device.messages_received), "number optional"],
      ["Delivered", device => count(device.messages_sent), "number optional"],
      ["Denials", device => count(device.denied_writes + device.denied_reads || 0), "number optional"],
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
const ORDERS = { "Client ID": "id", State: "state", "Last active": "active", Denials: "denials" };
const REFUSAL_COLUMNS = [
  ["Client", item => [link(item), html("small", { class: "muted lines" }, item.address)], "wrap"],
  ["Reason", item => item.text, "wrap reason"],
  ["Times", item => count(item.count), "number"],
  ["Last", item => `${duration(item.seconds_ago)} ago`, "number optional"],
];
const columnsOf = kind => (inCluster ? [...kind.columns, ["Node", client => client.node, "optional"]] : kind.columns);

const clients = new PagedTable(byId("client-list"), () => {
  const kind = KINDS[byId("client-kind").value];
  const search = byId("client-search").value.trim();
  byId("device-controls").hidden = kind !== KINDS.devices;
  if (kind !== KINDS.devices) return { ...kind, columns: columnsOf(kind), query: { ...kind.query, search } };
  const columns = columnsOf(kind).map(([title, ...rest]) => [ORDERS[title] ? sortButton(title, ORDERS[title]) : title, ...rest]);
  return { ...kind, columns, query: { search, state: group, order: order.value, silent_for: byId("device-silence").value } };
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
    State: [badge(device.state, STATE_LEVELS[device.state]), " ", device.is_denied && badge("denied", "problem")],
    User: device.user_name,
    Address: device.address,
    Connected: moment(device, "connected_at"),
    "Last active": moment(device, "active_at"),
    Published: count(device.messages_received),
    Delivered: count(device.messages_sent),
    Connections: count(device.connections),
    ...(device.denied_writes && { "Denied writes": denialsOf(device, "write") }),
    ...(device.denied_reads && { "Denied reads": denialsOf(device, "read") }),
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

// Show the group that the address names.
function followAddress() {
  const [page, name] = location.hash.split("/");
  if (page !== "#clients") return;
  group = Object.hasOwn(GROUPS, name) ? name : "all";
  if (name) byId("client-kind").value = "devices";
  clients.restart();
}

export async function refresh() {
  const [{ items }, counts] = await Promise.all([get("refusals"), inCluster ? null : get("device-counts"), clients.refresh()]);
  render(byId("device-groups"), groupLinks(counts, group));
  render(byId("refusal-list"), [items.length ? table(REFUSAL_COLUMNS, items) : empty("No client has been refused.")]);
}

onSearch(byId("client-search"), () => clients.restart());
for (const id of ["client-kind", "device-order", "device-silence"]) byId(id).onchange = () => clients.restart();
window.addEventListener("hashchange", followAddress);
followAddress();
byId("show-refusals").onclick = () => byId("refusal-list").parentElement.scrollIntoView();
byId("client-close").onclick = () => dialog.close();
byId("client-explain").onclick = () => askAbout(selectedId);
byId("client-ban").onclick = () => offerBan(selectedId);
onSubmit(removeForm, async () => {
  if (removal === KINDS.offline && !confirm("Delete this session with its subscriptions and queued messages?")) return;
  await call("DELETE", `${removal.path}/${encodeURIComponent(selectedId)}`);
  dialog.close();
  await refresh();
});
