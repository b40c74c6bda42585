// The state of each bridge.

import { get } from "./api.js";
import { badge, byId, empty, facts, html, render, withCode } from "./dom.js";
import { openSetAside } from "./failed-messages.js";
import { bytes, count, duration } from "./format.js";
import { linkTo } from "./links.js";

const ago = item => `${duration(item.seconds_ago)} ago`;

function card(bridge) {
  const { name, connected, oldest, last_error: error, retries, set_aside: setAside } = bridge;
  const retrying = retries.map(({ topic, reason }) => html("div", {}, linkTo("topic", topic), `: ${reason}`));
  if (bridge.retrying > retries.length) retrying.push(`and ${count(bridge.retrying - retries.length)} more`);
  return html("div", { key: name, class: "card" },
    html("div", { class: "row heading" },
      html("h2", { class: "mono" }, name),
      badge(`${connected ? "connected" : "down"} for ${duration(bridge.state_seconds)}`, connected ? "ok" : "problem")),
    html("dl", {}, facts({
      "Remote broker": bridge.address,
      Backlog: `${count(bridge.queued)} (${bytes(bridge.queued_bytes)})`,
      "Oldest message": oldest && [linkTo("topic", oldest.topic), `, ${ago(oldest)}`],
      Pace: bridge.pace ? `${count(bridge.pace)} messages a second` : null,
      Retrying: retrying.length ? retrying : null,
      "Last error": error && html("span", {}, withCode(`${error.text} (${ago(error)})`)),
      Totals: `${count(bridge.sent)} sent, ${count(bridge.received)} received`,
      Connections: count(bridge.connections),
    })),
    html("button", { class: setAside ? "problem" : "", onclick: () => openSetAside(name) }, `${count(setAside)} set aside`));
}

// Only a broker with bridges has this page in its menu.
export function show({ values }) {
  const hasBridges = Object.keys(values).some(name => name.startsWith("bridges/"));
  document.querySelector('nav [href="#bridges"]').hidden = !hasBridges;
}

export async function refresh() {
  const { items } = await get("bridges");
  render(byId("bridge-list"), items.length ? items.map(card) : [empty("No bridge is configured.")]);
}
