// Users with their access rules, the rules that all clients share, and bans.

import { call, get } from "./api.js";
import { badge, byId, html, onSubmit } from "./dom.js";
import { count, duration } from "./format.js";
import { PagedTable, onSearch } from "./table.js";

const BAN_KINDS = { address: "Address", user_name: "User", client_id: "Client ID" };
const MAX_RULE_ROWS = 16;
const dialog = byId("user-dialog");
const addForm = byId("user-add");
const rulesForm = byId("user-rules");
const commonForm = byId("common-rules");
const banForm = byId("ban-add");
let files = {};
let selected;
const shownRules = { everyone: [], anonymous: [] };  // what each field of `commonForm` had before it was edited

const toRules = (text = "") => text.split("\n").map(line => line.trim()).filter(Boolean);

// Send only what was edited, so that rules survive which others have changed since `shown` was read.
function edits(shown, text) {
  const wanted = toRules(text);
  return { keep: true, rules: wanted.filter(rule => !shown.includes(rule)), remove: shown.filter(rule => !wanted.includes(rule)) };
}

// Follow a confirmation with what else the broker did.
function report(text, { notes = [], warnings = [] }) {
  return [text, ...notes.map(note => `${note[0].toUpperCase()}${note.slice(1)}.`), ...warnings.map(warning => `Warning: ${warning}.`)].join(" ");
}

const describeName = user => [
  files.dynamic_security_file
    ? html("span", { class: "mono" }, user.user_name)
    : html("button", { class: "link mono", onclick: () => openDialog(user) }, user.user_name),
  user.is_banned && badge("banned", "problem"),
];

// 128 random bits need no slow hash.
function generateLogin() {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(16)), byte => byte.toString(16).padStart(2, "0"));
  return { password: digits.join(""), iterations: 1 };
}

function showRules(field, rules) {
  field.value = rules.join("\n");
  field.rows = Math.min(MAX_RULE_ROWS, rules.length + 2);
  field.readOnly = document.body.classList.contains("read-only");
}

function describeRules({ rules }) {
  if (!files.acl_file && !files.notes) return "every topic";
  return rules.length ? rules.map(rule => html("span", { class: "mono lines rule" }, rule)) : "none of its own";
}

const users = new PagedTable(byId("user-list"), () => ({
  path: "users",
  query: { search: byId("user-search").value.trim() },
  emptyText: "There are no users.",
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
  columns: [
    ["Kind", ban => BAN_KINDS[ban.kind], "optional"],
    ["Banned", ban => html("span", { class: "mono" }, ban.value), "wrap"],
    ["Reason", ban => ban.reason || null, "wrap optional"],
    ["Ends in", ban => (ban.expires_in === null ? "never" : duration(ban.expires_in))],
    ["", ban => html("button", { onclick: () => lift(ban) }, "Lift"), "number"],
  ],
}));

function openDialog(user) {
  selected = user;
  byId("user-name").textContent = user.user_name;
  dialog.querySelectorAll("form").forEach(form => form.reset());
  dialog.querySelectorAll("output").forEach(output => { output.value = ""; });
  showRules(rulesForm.elements.rules, user.rules);
  byId("user-password").elements.user_name.value = user.user_name;
  rulesForm.hidden = !files.acl_file;
  byId("user-password").hidden = !files.password_file && !user.has_password;
  byId("user-password").querySelector("button").textContent = user.has_password ? "Change password" : "Set password";
  byId("user-result").value = "";
  dialog.showModal();
}

async function lift({ kind, value }) {
  const output = banForm.querySelector("output");
  try {
    await call("DELETE", `bans?${new URLSearchParams({ kind, value })}`);
    const { items } = await get("covering-bans", { kind, value });
    const warnings = items.map(ban => `the ban of ${ban.value} still applies`);
    Object.assign(output, { value: report("The ban is lifted.", { warnings }), className: items.length ? "warning" : "ok" });
  } catch (error) {
    Object.assign(output, { value: error.message, className: "problem" });
  }
  await bans.refresh();
}

export function offerBan(clientId) {
  banForm.elements.kind.value = "client_id";
  banForm.elements.value.value = clientId;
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
  commonForm.hidden = addForm.elements.rules.parentElement.hidden = !files.acl_file;
  for (const audience of ["everyone", "anonymous"]) {
    const field = commonForm.elements[audience];
    if (field.value !== shownRules[audience].join("\n")) continue;
    shownRules[audience] = files[audience];
    showRules(field, files[audience]);
  }
  await Promise.all([users.refresh(), bans.refresh()]);
}

onSearch(byId("user-search"), () => users.restart());
byId("show-user-add").onclick = () => addForm.scrollIntoView();
byId("show-bans").onclick = () => byId("ban-list").parentElement.scrollIntoView();
byId("user-close").onclick = () => dialog.close();
onSubmit(addForm, async ({ user_name, password, rules }) => {
  const login = password ? { password } : generateLogin();
  const result = await call("POST", "users", { user_name: user_name.trim(), ...login, rules: toRules(rules) });
  addForm.reset();
  await users.restart();
  return report(`Added ${user_name}.`, result) + (password ? "" : ` Its password is shown only now: ${login.password}`);
});
onSubmit(rulesForm, async ({ rules }) => {
  const result = await call("POST", "rules", { user_name: selected.user_name, ...edits(selected.rules, rules) });
  selected = await get(`users/${encodeURIComponent(selected.user_name)}`).catch(() => ({ ...selected, rules: toRules(rules) }));
  rulesForm.elements.rules.value = selected.rules.join("\n");
  await users.refresh();
  return report("The rules are in force.", result);
});
onSubmit(byId("user-password"), async ({ password }) => {
  const { user_name, has_password } = selected;
  const result = await call("POST", has_password ? "passwords" : "users", { user_name, password });
  selected.has_password = true;
  byId("user-password").reset();
  return report(has_password ? "Changed. Clients with the old password were disconnected." : "The password is set.", result);
});
onSubmit(byId("user-remove"), async () => {
  if (!confirm("Remove this user with its rules and sessions, and disconnect its clients?")) return;
  const result = await call("DELETE", `users/${encodeURIComponent(selected.user_name)}`);
  dialog.close();
  byId("user-result").value = report(`Removed ${selected.user_name}.`, result);
  await refresh();
});
onSubmit(commonForm, async values => {
  let text = "The rules are in force.";
  for (const audience of ["everyone", "anonymous"]) {
    const change = edits(shownRules[audience], values[audience]);
    if (change.rules.length || change.remove.length) text = report(text, await call("POST", "common-rules", { audience, ...change }));
    shownRules[audience] = toRules(values[audience]);
    commonForm.elements[audience].value = shownRules[audience].join("\n");
  }
  await refresh();
  return text;
});
onSubmit(banForm, async ({ kind, value, seconds, reason }) => {
  const ban = await call("POST", "bans", { kind, value: value.trim(), seconds: Number(seconds), reason });
  banForm.reset();
  await bans.restart();
  return report(`Banned ${ban.value}.`, ban);
});
