// Problems, totals, rate charts and drops. The page computes rates from the broker's samples of its counters.

import { onSubmit } from "./actions.js";
import { call, get } from "./api.js";
import { groupLinks } from "./device-groups.js";
import { byId, empty, facts, html, render, svg, withCode } from "./dom.js";
import { bytes, compact, count, duration, sentence } from "./format.js";

const WINDOWS_SECONDS = [30, 60, 120, 240, 600, 1200, 3600, 7200, 21600, 43200, 86400]; // the charts widen after a start
const HISTORY_SECONDS = 2; // how often the broker takes a sample
const PRESENT_SAMPLES = 3; // the present rate is the mean over these
const CHART = { height: 190, left: 54, top: 8, bottom: 168 };

let history = { uptime: -Infinity };

// Use the detailed samples if they cover the period.
function samplesOf({ recent, day, uptime }) {
  const seconds = Math.min(uptime, Number(byId("chart-range").value));
  return (seconds <= 600 ? recent : day).filter(each => uptime - each.uptime <= seconds);
}

function rates(counter) {
  const samples = samplesOf(history);
  return samples.slice(1).map((sample, index) => {
    const previous = samples[index];
    const rate = (sample[counter] - previous[counter]) / (sample.uptime - previous.uptime);
    return { age: samples.at(-1).uptime - sample.uptime, rate: Math.max(0, rate) };
  });
}

function presentRate(counter, format) {
  const samples = history.recent.slice(-PRESENT_SAMPLES);
  const [first, last] = [samples[0], samples.at(-1)];
  return samples.length < 2 ? "–" : format(Math.max(0, last[counter] - first[counter]) / (last.uptime - first.uptime));
}

function gridStep(peak) {
  const wanted = Math.max(1, peak / 4);
  const magnitude = 10 ** Math.floor(Math.log10(wanted));
  return magnitude * [1, 2, 3, 5, 10].find(factor => factor * magnitude >= wanted);
}

function drawChart(card, title, counter, format) {
  const series = [["In", rates(`${counter}_received`)], ["Out", rates(`${counter}_sent`)]];
  const all = series.flatMap(([, points]) => points);
  const span = WINDOWS_SECONDS.find(seconds => seconds >= (all[0]?.age ?? 0));
  const step = gridStep(Math.max(0, ...all.map(point => point.rate)));
  const { height, left, top, bottom } = CHART;
  const width = card.clientWidth - 2 * parseFloat(getComputedStyle(card).paddingLeft);
  const x = age => width - (age / span) * (width - left);
  const y = rate => bottom - (rate / (4 * step)) * (bottom - top);

  const grid = [0, 1, 2, 3, 4].map(index => index * step).flatMap(rate => [
    svg("line", { x1: left, x2: width, y1: y(rate), y2: y(rate) }),
    svg("text", { x: left - 8, y: y(rate) + 4, "text-anchor": "end" }, format(rate)),
  ]);
  const times = [[span, "start"], [span / 2, "middle"], [0, "end"]].map(([age, anchor]) =>
    svg("text", { x: x(age), y: height - 4, "text-anchor": anchor }, age ? `${duration(age)} ago` : "now"));
  const lines = series.filter(([, points]) => points.length).map(([name, points]) => {
    const line = points.map(({ age, rate }) => `${x(age)},${y(rate)}`).join(" ");
    return svg("g", { class: name.toLowerCase() },
      svg("polygon", { points: `${x(points[0].age)},${bottom} ${line} ${width},${bottom}` }),
      svg("polyline", { points: line }));
  });
  const legend = [["In", "received"], ["Out", "sent"]].map(([name, direction]) =>
    html("span", { class: `badge ${name.toLowerCase()}` }, `${name} ${presentRate(`${counter}_${direction}`, format)}`));
  const attributes = { class: "chart", viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title };
  render(card, [
    html("div", { class: "row heading" }, html("h2", { class: "own-line" }, title), legend),
    svg("svg", attributes, grid, times, lines),
  ]);
}

function tile(title, value, detail) {
  return html("div", { class: "card" },
    html("span", { class: "muted" }, title), html("strong", {}, value), html("small", { class: "muted" }, detail));
}

function dropRow(drop, largest) {
  return html("div", { class: "drop" },
    html("span", { class: "mono" }, drop.reason),
    svg("svg", { class: "meter" }, svg("rect", { width: `${(100 * drop.count) / largest}%`, height: "100%" })),
    html("strong", { class: "number" }, count(drop.count)),
    html("small", { class: "muted" }, withCode(drop.cause)));
}

export function countProblems({ problems }) {
  return problems.length === 1 ? "1 problem" : `${problems.length} problems`;
}

function problemRow({ text, page }) {
  const link = page ? html("a", { href: `#${page}` }, "Details") : null;
  return html("p", { key: page }, withCode(`${sentence(text)} `), link);
}

export async function refresh(status) {
  if (Math.abs(status.uptime - history.uptime) >= HISTORY_SECONDS) history = { ...await get("history"), uptime: status.uptime };
  byId("problems").hidden = !status.problems.length;
  render(byId("problems"), [html("h2", { class: "warning" }, countProblems(status)), ...status.problems.map(problemRow)]);
  const devices = await get("device-counts");
  render(byId("device-summary"), groupLinks(devices));
  const { values, drops } = status;
  const total = name => count(values[name]);
  render(byId("tiles"), [
    tile("MQTT clients", total("clients/connected"), `${count(devices.offline)} more offline`),
    tile("Subscriptions", total("subscriptions/count"), `Retained topics: ${total("retained messages/count")}`),
    tile("Messages received", compact(values["publish/messages/received"]),
      `${presentRate("messages_received", compact)} a second now, ${total("publish/messages/dropped")} dropped`),
    tile("Memory budget", bytes(values["store/messages/bytes"]), `used of ${bytes(status.memory_limit)}`),
  ]);
  drawChart(byId("message-chart"), "Messages per second", "messages", compact);
  drawChart(byId("byte-chart"), "Bytes per second", "bytes", bytes);
  const rows = drops.map(drop => dropRow(drop, drops[0].count));
  render(byId("drops"), rows.length ? rows : [empty("No message has been dropped.")]);
  render(byId("facts"), facts({
    Version: status.version,
    Uptime: duration(status.uptime),
    Listeners: status.listeners.join("\n"),
    Connections: `${total("connections/total")} since the start, ${total("connections/refused")} refused`,
    Store: status.node ? "NATS JetStream" : values["store/state"] ?? "in memory",
  }));
}

onSubmit(byId("reload"), async () => {
  const { nodes, applied, needs_restart: waiting, notes, warnings } = await call("POST", "reload");
  return [
    nodes ? `Reloaded ${nodes.join(", ")}.` : "Reloaded.",
    applied.length && `Applied: ${applied.join(", ")}.`,
    waiting.length && `Waiting for a restart: ${waiting.join(", ")}.`,
    ...notes.map(sentence),
    ...warnings.map(text => `Warning: ${text}.`),
  ].filter(Boolean).join(" ");
});
