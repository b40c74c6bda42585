// Users with their access rules, the rules that all clients share, and bans.

import { onSubmit, performing } from "./actions.js";
import { call, get, pathOf } from "./api.js";
import { LiveDialog } from "./dialog.js";
import { badge, byId, facts, html, link, nameOf, render } from "./dom.js";
import { count, counted, duration, quoted, sentence, shorten } from "./format.js";
import { inCluster } from "./nodes.js";
import { RulesField, toRules } from "./rules-field.js";
import { PagedTable, onSearch } from "./table.js";

const BAN_KINDS = { address: "Address", user_name: "User", client_id: "Client ID" };
const BAN_NOUNS = { address: "address or network", user_name: "user", client_id: "client ID" };
const MAX_LISTED_RULES = 6;
const addForm = byId("user-add");
const passwordForm = byId("user-password");
const banForm = byId("ban-add");
const userRules = new RulesField(byId("user-rules").elements.rules);
const commonRules = ["everyone", "anonymous"].map(audience => {
  const form = byId(`${audience}-rules`);
  return { audience, form, field: new RulesField(form.elements.rules) };
});
let files = {};
let offeredId; // the client ID that another page has put into the ban form

// Follow a confirmation with what else the broker did.
function report(text, { notes = [], warnings = [] }) {
  return [text, ...notes.map(sentence), ...warnings.map(warning => `Warning: ${warning}.`)].join(" ");
}

const describeName = ({ user_name: name, is_banned: isBanned }) => [
  files.dynamic_security_file ? nameOf(name) : link(name, () => openDialog(name)),
  isBanned && badge("banned", "problem"),
];

// 128 random bits need no slow hash.
function generateLogin() {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(16)), byte => byte.toString(16).padStart(2, "0"));
  return { password: digits.join(""), iterations: 1 };
}

function describeRules({ rules }) {
  if (!files.acl_file && !files.notes) return "every topic";
  if (!rules.length) return "none of its own";
  const maximum = files.dynamic_security_file ? Infinity : MAX_LISTED_RULES; // such a user has no dialog to show the rest
  const listed = rules.slice(0, maximum).map(rule => html("span", { class: "mono lines rule", title: rule }, shorten(rule)));
  return [...listed, rules.length > listed.length && `and ${count(rules.length - listed.length)} more`];
}

const users = new PagedTable(byId("user-list"), () => ({
  path: "users",
  query: { search: byId("user-search").value.trim() },
  emptyText: "There are no users.",
  key: user => user.user_name,
  columns: [
    ["User", describeName, "wrap"],
    ["Rules", describeRules, "wrap"],
    ["Password", user => (user.has_password ? "set" : "none"), "optional"],
    ["Connections", user => count(user.connections), "number optional"],
  ],
}));

const bans = new PagedTable(byId("ban-list"), () => ({
  path: "bans",
  emptyText: "Nobody is banned.",
  key: ban => `${ban.kind} ${ban.value}`,
  columns: [
    ["Kind", ban => BAN_KINDS[ban.kind], "optional"],
    ["Banned", ban => nameOf(ban.value), "wrap"],
    ["Reason", ban => (ban.reason ? html("span", { title: ban.reason }, shorten(ban.reason)) : null), "wrap optional"],
    ["Ends in", ban => (ban.expires_in === null ? "never" : duration(ban.expires_in))],
    ["", ban => html("button", { onclick: performing(() => lift(ban)) }, "Lift"), "number"],
  ],
}));

const loadUser = name => get(pathOf("users", name));

function drawUser({ user_name: name, rules, has_password: hasPassword, connections, is_banned: isBanned }) {
  render(byId("user-facts"), facts({ Connections: count(connections), ...(isBanned && { State: badge("banned", "problem") }) }));
  userRules.follow(rules);
  byId("user-rules").hidden = !files.acl_file;
  passwordForm.elements.user_name.value = name;
  passwordForm.hidden = !files.password_file && !hasPassword;
  passwordForm.querySelector("button").textContent = hasPassword ? "Change password" : "Set password";
}

const dialog = new LiveDialog(byId("user-dialog"), loadUser, drawUser);

function openDialog(name) {
  userRules.clear();
  byId("user-result").value = "";
  return dialog.open(name, name);
}

async function removeUser() {
  const { user_name: name, rules, connections } = await loadUser(dialog.subject);
  const question = `Remove the user ${quoted(name)} with ${counted(rules.length, "rule")} and all its sessions?`;
  if (!confirm(`${question} Its clients will be disconnected. It has ${counted(connections, "connection")} to this broker now.`)) return;
  const result = await call("DELETE", pathOf("users", name));
  dialog.close();
  byId("user-result").value = report(`Removed ${quoted(name)}.`, result);
}

async function lift({ kind, value }) {
  await call("DELETE", `bans?${new URLSearchParams({ kind, value })}`);
  const { items } = await get("covering-bans", { kind, value });
  await bans.refresh();
  return report(`Lifted the ban of ${quoted(value)}.`, { warnings: items.map(ban => `the ban of ${quoted(ban.value)} still applies`) });
}

export function offerBan(clientId) {
  banForm.elements.kind.value = "client_id";
  banForm.elements.value.value = offeredId = clientId;
  location.hash = "users";
  setTimeout(() => banForm.elements.reason.focus(), 50);
}

export async function refresh() {
  files = await get("common-rules");
  byId("no-password-file").hidden = Boolean(files.password_file || files.notes);
  byId("no-acl-file").hidden = Boolean(files.acl_file || files.notes);
  byId("dynamic-security").hidden = !files.dynamic_security_file;
  byId("listener-files").hidden = !files.notes || Boolean(files.dynamic_security_file);
  byId("listener-files").textContent = report("The listeners have different files.", files);
  addForm.hidden = byId("show-user-add").hidden = !files.password_file;
  byId("common-rules").hidden = addForm.elements.rules.parentElement.hidden = !files.acl_file;
  for (const { audience, field } of commonRules) field.follow(files[audience]);
  await Promise.all([users.refresh(), bans.refresh()]);
}

onSearch(byId("user-search"), () => users.restart());
byId("show-user-add").onclick = () => addForm.scrollIntoView();
byId("show-bans").onclick = () => byId("ban-list").parentElement.scrollIntoView();
byId("user-remove").onclick = performing(removeUser);
onSubmit(addForm, async ({ user_name, password, rules }) => {
  const login = password ? { password } : generateLogin();
  const result = await call("POST", "users", { user_name: user_name.trim(), ...login, rules: toRules(rules) });
  addForm.reset();
  await users.restart();
  return report(`Added ${quoted(user_name.trim())}.`, result) + (password ? "" : ` Its password is shown only now: ${login.password}`);
});
onSubmit(byId("user-rules"), async () => {
  const result = await userRules.save(edits => call("POST", "rules", { user_name: dialog.subject, ...edits }));
  return report("The rules are in force.", result);
});
onSubmit(passwordForm, async ({ password }) => {
  const { user_name, has_password } = await loadUser(dialog.subject);
  const result = await call("POST", has_password ? "passwords" : "users", { user_name, password });
  passwordForm.reset();
  return report(has_password ? "Changed. Clients with the old password were disconnected." : "The password is set.", result);
});
// Each audience has a form of its own, because each is a change of its own to the broker.
for (const { audience, form, field } of commonRules) {
  onSubmit(form, async () =>
    report("The rules are in force.", await field.save(edits => call("POST", "common-rules", { audience, ...edits }))));
}
onSubmit(banForm, async ({ kind, value, seconds, reason }) => {
  const exact = value === offeredId ? value : value.trim(); // a client ID may begin or end with a space
  if (!confirm(`Ban the ${BAN_NOUNS[kind]} ${quoted(exact)}, and disconnect every client that matches?`)) return "";
  const ban = await call("POST", "bans", { kind, value: exact, seconds: Number(seconds), reason });
  banForm.reset();
  await bans.restart();
  const where = inCluster ? " from this node. The other nodes disconnect theirs" : "";
  return report(`Banned ${quoted(ban.value)}. Disconnected ${counted(ban.disconnected, "client")}${where}.`, ban);
});
