// Users with their access rules, the rules that all clients share, and bans.

import { onSubmit, performing } from "./actions.js";
import { call, find, get, pathOf } from "./api.js";
import { LiveDialog } from "./dialog.js";
import { badge, byId, facts, html, nameOf, render, reveal } from "./dom.js";
import { count, counted, duration, quoted, sentence, shorten } from "./format.js";
import { goTo, linkTo, openers } from "./links.js";
import { inCluster } from "./nodes.js";
import { RulesField, toRules } from "./rules-field.js";
import { PagedTable, onSearch, searchOf } from "./table.js";

const BAN_KINDS = { address: "Address", user_name: "User", client_id: "Client ID" };
const BAN_NOUNS = { address: "address or network", user_name: "user", client_id: "client ID" };
const BAN_LINKS = { user_name: "user", client_id: "client" };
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
let offered; // the name that a dialog has put into the ban form

// Follow a confirmation with what else the broker did.
function report(text, { notes = [], warnings = [] }) {
  return [text, ...notes.map(sentence), ...warnings.map(warning => `Warning: ${warning}.`)].join(" ");
}

const describeName = user => [linkTo("user", user.user_name), " ", user.is_banned && badge("banned", "problem")];

function describeRule(rule) {
  const [, access, filter] = rule.match(/^(read|write|readwrite|deny) (.+)$/s) ?? [];
  return html("div", { class: "mono rule" }, access ? [html("span", {}, `${access} `), linkTo("topic", filter)] : nameOf(rule));
}

// 128 random bits need no slow hash.
function generateLogin() {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(16)), byte => byte.toString(16).padStart(2, "0"));
  return { password: digits.join(""), iterations: 1 };
}

function describeRules({ rules }) {
  if (!files.acl_file && !files.notes) return "every topic";
  if (!rules.length) return "none of its own";
  const listed = rules.slice(0, MAX_LISTED_RULES).map(describeRule);
  return [...listed, rules.length > listed.length && `and ${count(rules.length - listed.length)} more`];
}

const users = new PagedTable(byId("user-list"), () => ({
  path: "users",
  query: searchOf(byId("user-search")),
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
    ["Banned", ban => (ban.kind === "address" ? nameOf(ban.value) : linkTo(BAN_LINKS[ban.kind], ban.value)), "wrap"],
    ["Reason", ban => (ban.reason ? html("span", { title: ban.reason }, shorten(ban.reason)) : null), "wrap optional"],
    ["Ends in", ban => (ban.expires_in === null ? "never" : duration(ban.expires_in))],
    ["", ban => html("button", { onclick: performing(() => lift(ban)) }, "Lift"), "number"],
  ],
}));

const loadUser = name => get(pathOf("users", name));

// A client's user need not be in any file. It may come from a token or a hook, or be mistyped.
async function loadDetails(name) {
  let user;
  [files, user] = await Promise.all([get("common-rules"), find("users", name)]);
  return user;
}

function drawUser(user) {
  const isEditable = Boolean(user) && !files.dynamic_security_file;
  byId("user-rules").hidden = !isEditable || !files.acl_file;
  passwordForm.hidden = !isEditable || (!files.password_file && !user.has_password);
  byId("user-remove").hidden = !isEditable;
  if (!user) {
    byId("user-dialog").querySelector("output").replaceChildren(); // it was about the account
    render(byId("user-facts"), facts({ Account: "This name is in no password file and has no rules of its own." }));
    return;
  }
  render(byId("user-facts"), facts({
    Connections: count(user.connections),
    ...(user.is_banned && { State: badge("banned", "problem") }),
    ...(!isEditable && { Roles: user.rules.join("\n") || "none" }),
  }));
  userRules.follow(user.rules);
  passwordForm.elements.user_name.value = user.user_name;
  passwordForm.querySelector("button").textContent = user.has_password ? "Change password" : "Set password";
}

const dialog = new LiveDialog(byId("user-dialog"), loadDetails, drawUser);

function openDialog(name) {
  userRules.clear();
  byId("user-result").value = "";
  return dialog.open(name, name);
}

async function removeUser() {
  const { user_name: name, rules, connections } = await loadUser(dialog.subject);
  const question = `Remove the user ${quoted(name)} with ${counted(rules.length, "rule")} and all its sessions?`;
  if (!confirm(`${question} Its clients will be disconnected. It has ${counted(connections, "connection")} now.`)) return;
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

export async function offerBan(kind, name) {
  banForm.elements.kind.value = kind;
  banForm.elements.value.value = offered = name;
  await goTo("users");
  banForm.elements.reason.focus();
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

openers.user = openDialog;
byId("user-devices").onclick = () => openers.devices(dialog.subject);
byId("user-ban").onclick = () => offerBan("user_name", dialog.subject);
onSearch(byId("user-search"), () => users.restart());
byId("show-user-add").onclick = () => reveal(addForm);
byId("show-bans").onclick = () => reveal(byId("ban-list").parentElement);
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
  const exact = value === offered ? value : value.trim(); // a client ID may begin or end with a space
  if (!confirm(`Ban the ${BAN_NOUNS[kind]} ${quoted(exact)}, and disconnect every client that matches?`)) return "";
  const ban = await call("POST", "bans", { kind, value: exact, seconds: Number(seconds), reason });
  banForm.reset();
  await bans.restart();
  const where = inCluster ? " from this node. The other nodes disconnect theirs" : "";
  return report(`Banned ${quoted(ban.value)}. Disconnected ${counted(ban.disconnected, "client")}${where}.`, ban);
});
