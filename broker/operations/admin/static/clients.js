// Every known device, connected clients, offline sessions and refusals, with a dialog for each client.

import { performing } from "./actions.js";
import { call, find, get, pathOf } from "./api.js";
import { GROUPS, groupLinks, loadCounts } from "./device-groups.js";
import { LiveDialog } from "./dialog.js";
import { badge, byId, empty, facts, html, link, render, reveal } from "./dom.js";
import { askAbout } from "./explain.js";
import { bytes, count, counted, dateTime, duration, quoted } from "./format.js";
import { goTo, linkTo, openers } from "./links.js";
import { withNode } from "./nodes.js";
import { PagedTable, missingNotes, onSearch, searchOf, table } from "./table.js";
import { offerBan } from "./users.js";

const STATE_LEVELS = { online: "ok", offline: "muted", refused: "problem" };
const order = byId("device-order");
let group = "all";

const keyOf = client => client.client_id; // without the node, so that a row follows its device to another one
// Each of these is a client, even if its ID looks like that of a group.
const clientLink = ({ client_id: id }) => (id ? link(id, () => openDialog(id)) : null);
// A refused device has the name that it sent, which may be mistyped.
const userNameOf = client => (client.state === "refused" && client.refused_user_name) || client.user_name;
const user = client => linkTo("user", userNameOf(client));
const ago = (device, field) => (device[field] === null ? null : `${duration(Math.max(0, device.now - device[field]))} ago`);
const moment = (device, field) => (device[field] === null ? null : `${dateTime(device[field])} (${ago(device, field)})`);

function lastDenial(device) {
  const isWrite = device.denied_write_at >= device.denied_read_at;
  return [isWrite ? "may not publish to " : "may not read ", linkTo("topic", isWrite ? device.denied_write_topic : device.denied_read_topic)];
}

function denialsOf(device, action) {
  const field = `denied_${action}`;
  return [`${count(device[`${field}s`])}, most recently `, linkTo("topic", device[`${field}_topic`]), `\n${moment(device, `${field}_at`)}`];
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

function showUserOnPhone(device) {
  const name = userNameOf(device);
  return name && name !== device.client_id ? html("small", { class: "narrow lines muted" }, "user ", user(device)) : null;
}

const clientAndUser = client => [clientLink(client), showUserOnPhone(client)];

const KINDS = {
  devices: {
    path: "devices",
    columns: [
      ["Client ID", clientAndUser, "wrap"],
      ["User", user, "optional"],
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
    columns: [
      ["Client ID", clientAndUser, "wrap"],
      ["User", user, "optional"],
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
    columns: [
      ["Client ID", clientAndUser, "wrap"],
      ["User", user, "optional"],
      ["Subscriptions", session => count(session.subscriptions), "number optional"],
      ["Queued", session => count(session.queued), "number"],
      ["Size", session => bytes(session.message_bytes), "number optional"],
      ["Expires in", session => (session.expires_in === null ? "never" : duration(session.expires_in)), "number"],
    ],
  },
};
const ORDERS = { "Client ID": "id", State: "state", "Last active": "active", Denials: "denials" };
const REFUSAL_COLUMNS = [
  ["Client", item => [clientLink(item), html("small", { class: "muted lines" }, item.address)], "wrap"],
  ["Reason", item => item.text, "wrap reason"],
  ["Times", item => count(item.count), "number"],
  ["Last", item => `${duration(item.seconds_ago)} ago`, "number optional"],
];

const clients = new PagedTable(byId("client-list"), () => {
  const kind = KINDS[byId("client-kind").value];
  const search = searchOf(byId("client-search"));
  byId("device-controls").hidden = kind !== KINDS.devices;
  if (kind !== KINDS.devices) return { ...kind, key: keyOf, columns: withNode(kind.columns), query: { ...kind.query, ...search } };
  const columns = withNode(kind.columns).map(([title, ...rest]) => [ORDERS[title] ? sortButton(title, ORDERS[title]) : title, ...rest]);
  const silence = byId("device-silence").value;
  const emptyText = group === "all" && silence === "0" ? "No device has connected yet." : "No device matches these filters.";
  return { ...kind, key: keyOf, columns, emptyText, query: { ...search, state: group, order: order.value, silent_for: silence } };
});
const subscriptions = new PagedTable(byId("subscription-list"), () => ({
  path: "subscriptions",
  query: { client: dialog.subject },
  key: each => each.filter,
  emptyText: "No MQTT subscriptions.",
  columns: [
    ["Topic filter", each => linkTo("topic", each.filter), "wrap"],
    ["QoS", each => each.qos, "number"],
  ],
}));

function historyOf(device) {
  const repeats = device.refusals > 1 ? ` (${count(device.refusals)} times)` : "";
  return {
    State: [badge(device.state, STATE_LEVELS[device.state]), " ", device.is_denied && badge("denied", "problem")],
    User: user(device),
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

// If a node of a cluster does not answer, the dialog still shows what the others know.
async function loadClient(clientId) {
  const lookUps = ["devices", "clients", "sessions"].map(route => find(route, clientId));
  const results = await Promise.allSettled([...lookUps, subscriptions.refresh()]);
  const [device, client, session] = results.map(result => result.value);
  const error = results.find(result => result.reason)?.reason;
  if (device || client || session) return { device, client, session, error };
  throw error ?? Object.assign(new Error("The broker no longer knows this client."), { status: 404 });
}

function drawClient({ device, client, session, error }) {
  const kind = client ? KINDS.connected : session && KINDS.offline;
  const details = kind ? kind.columns.slice(1).map(([title, content]) => [title, content(client ?? session)]) : [];
  const { node } = client ?? device ?? session;
  render(byId("client-facts"), facts({
    ...(device && historyOf(device)),
    ...Object.fromEntries(details),
    ...(node && { Node: linkTo("node", node) }),
  }));
  // Each button keeps its place and its meaning when the device comes or goes.
  byId("client-disconnect").disabled = !client;
  byId("client-delete").disabled = !session;
  if (error) dialog.showError(error);
}

const dialog = new LiveDialog(byId("client-dialog"), loadClient, drawClient);

function openDialog(clientId) {
  subscriptions.clear();
  return dialog.open(clientId, clientId);
}

async function disconnect() {
  await call("DELETE", pathOf("clients", dialog.subject));
  dialog.close();
}

function askToDelete({ client_id: id, subscriptions: filters, queued, connected }) {
  const contents = `${counted(filters, "subscription")} and ${counted(queued, "queued message")}`;
  const state = connected ? "online and will be disconnected" : "offline";
  const question = `Delete the session of ${quoted(id)}? It has ${contents} now.`;
  return confirm(`${question} Messages that arrive meanwhile are deleted too. The device is ${state}.`);
}

async function deleteSession() {
  const path = pathOf("sessions", dialog.subject);
  let session = await get(path);
  let confirmed;
  do { // the device may return while the question is open
    if (!askToDelete(session)) return;
    confirmed = session;
    session = await get(path);
  } while (session.connected && !confirmed.connected);
  await call("DELETE", path);
  dialog.close();
}

// Show the group that the address names.
function followAddress() {
  const [page, name] = location.hash.split("/");
  if (page !== "#clients") return;
  group = Object.hasOwn(GROUPS, name) ? name : "all";
  if (name) byId("client-kind").value = "devices";
  clients.restart();
}

async function showDevices(search) {
  byId("client-search").value = search;
  byId("device-silence").value = "0";
  await goTo("clients/all");
  followAddress();
  byId("client-search").focus();
}

export async function refresh() {
  const [{ items, unreachable }, counts] = await Promise.all([get("refusals"), loadCounts(), clients.refresh()]);
  render(byId("device-groups"), groupLinks(counts, group));
  const key = item => JSON.stringify([item.client_id, item.text]);
  render(byId("refusal-list"), [
    items.length ? table(withNode(REFUSAL_COLUMNS), items, key) : empty("No client has been refused."),
    ...missingNotes(unreachable, "its refusals are missing"),
  ]);
}

openers.client = openDialog;
openers.devices = showDevices;
onSearch(byId("client-search"), () => clients.restart());
for (const id of ["client-kind", "device-order", "device-silence"]) byId(id).onchange = () => clients.restart();
window.addEventListener("hashchange", followAddress);
followAddress();
byId("show-refusals").onclick = () => reveal(byId("refusal-list").parentElement);
byId("client-explain").onclick = () => askAbout(dialog.subject);
byId("client-ban").onclick = () => offerBan("client_id", dialog.subject);
byId("client-disconnect").onclick = performing(disconnect);
byId("client-delete").onclick = performing(deleteSession);
