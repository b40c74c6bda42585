// Switches pages, signs in, and refreshes the visible page about once a second.

import { onSubmit } from "./actions.js";
import { forgetToken, get, hasToken, setToken } from "./api.js";
import * as bridges from "./bridges.js";
import * as capacity from "./capacity.js";
import * as clients from "./clients.js";
import { closeDialog, refreshDialog, showInDialog } from "./dialog.js";
import { byId, html, render, withCode } from "./dom.js";
import * as explain from "./explain.js";
import * as forwards from "./forwards.js";
import * as nodes from "./nodes.js";
import * as overview from "./overview.js";
import * as queues from "./queues.js";
import * as topics from "./topics.js";
import * as users from "./users.js";

const PAGES = { overview, clients, users, topics, queues, forwards, bridges, capacity, explain };
const REFRESH_MS = 1000;
const MAX_REFRESH_MS = 4000;

let needsToken = false;
let wake;

function currentPage() {
  const name = location.hash.slice(1).split("/")[0];
  return Object.hasOwn(PAGES, name) ? name : "overview";
}

function showPage() {
  closeDialog();
  byId("sign-out").hidden = needsToken || !hasToken();
  byId("login").hidden = !needsToken;
  for (const name of Object.keys(PAGES)) {
    byId(`${name}-page`).hidden = needsToken || name !== currentPage();
    document.querySelector(`nav [href="#${name}"]`).setAttribute("aria-current", name === currentPage());
  }
  wake?.();
}

function showState(text, level, error, warnings = []) {
  byId("state").textContent = text;
  byId("state").className = `badge ${level}`;
  render(byId("error"), [html("span", {}, withCode(error))]);
  byId("error").hidden = !error;
  render(byId("warnings"), warnings.map(warning => html("p", {}, withCode(`Warning: ${warning}.`))));
  byId("warnings").hidden = !warnings.length;
}

async function refresh() {
  try {
    const status = await get("status");
    nodes.show(status);
    bridges.show(status);
    forwards.show(status);
    await Promise.all([PAGES[currentPage()].refresh(status), refreshDialog()]);
    if (status.problem) showState("Not ready", "problem", `Not ready: ${status.problem}.`);
    else if (!status.problems.length) showState("Ready", "ok", "");
    else showState(overview.countProblems(status), "warning", "", currentPage() === "overview" ? [] : status.warnings);
  } catch (error) {
    if (error.status === 401) {
      needsToken = true;
      showState("Signed out", "muted", "");
      showPage();
    } else {
      showState(error.status === 403 ? "Locked" : "Unavailable", "problem", error.message);
      showInDialog(error);
    }
  }
}

async function keepRefreshing() {
  for (;;) {
    const woken = new Promise(resolve => { wake = resolve; });
    const started = performance.now();
    if (!document.hidden && !needsToken) await refresh();
    // Slow answers, such as a search of a large table, are requested less often.
    const pause = Math.min(MAX_REFRESH_MS, Math.max(REFRESH_MS, 10 * (performance.now() - started)));
    setTimeout(wake, pause);
    await woken;
  }
}

onSubmit(byId("login"), async ({ token }) => {
  setToken(token.trim());
  await get("status");
  byId("login").reset();
  needsToken = false;
  showPage();
});
byId("sign-out").onclick = () => {
  forgetToken();
  location.reload(); // the hidden pages still hold what the token has read
};
window.addEventListener("hashchange", showPage);
document.addEventListener("performed", () => wake());
document.addEventListener("visibilitychange", () => wake());
showPage();
keepRefreshing();
