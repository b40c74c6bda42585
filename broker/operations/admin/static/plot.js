// Plots the numbers in a topic's messages over time.

import { svg } from "./dom.js";
import { time } from "./format.js";

const HEIGHT = 150;
const MARGIN = { left: 62, right: 6, top: 10, bottom: 24 };
const MAX_FIELDS = 30;

function flatten(value, path) {
  if (typeof value === "number") return Number.isFinite(value) ? [[path, value]] : [];
  if (value === null || typeof value !== "object") return [];
  return Object.entries(value).flatMap(([name, inner]) => flatten(inner, path ? `${path}.${name}` : name));
}

// Return the numbers of a payload by their path in its JSON. A plain number, with or without a unit, has the path "".
export function numbersIn({ payload, encoding, truncated }) {
  if (encoding !== "utf-8" || truncated) return new Map();
  const plain = payload.match(/^\s*([+-]?(?:\d+\.?\d*|\.\d+)(?:e[+-]?\d+)?)\s*[^\d\s]{0,8}\s*$/i);
  try {
    return new Map(flatten(plain ? Number(plain[1]) : JSON.parse(payload), "").slice(0, MAX_FIELDS));
  } catch {
    return new Map();
  }
}

export function plot(points, width) {
  const values = points.map(point => point.value);
  const [lowest, highest] = [Math.min(...values), Math.max(...values)];
  const padding = lowest === highest ? Math.abs(lowest) / 10 || 1 : 0;
  const [low, high] = [lowest - padding, highest + padding];
  const [first, last] = [points[0].time, points.at(-1).time];
  const right = width - MARGIN.right;
  const bottom = HEIGHT - MARGIN.bottom;
  const x = moment => (last > first ? MARGIN.left + ((moment - first) / (last - first)) * (right - MARGIN.left) : right);
  const y = value => bottom - ((value / 2 - low / 2) / (high / 2 - low / 2)) * (bottom - MARGIN.top);
  const grid = [low, low / 2 + high / 2, high].flatMap(value => [
    svg("line", { x1: MARGIN.left, x2: right, y1: y(value), y2: y(value) }),
    svg("text", { x: MARGIN.left - 8, y: y(value) + 4, "text-anchor": "end" }, String(Number(value.toPrecision(6)))),
  ]);
  return svg("svg", { class: "chart in", viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": "Values over time" },
    grid,
    last > first && svg("text", { x: MARGIN.left, y: HEIGHT - 4 }, time(first)),
    svg("text", { x: right, y: HEIGHT - 4, "text-anchor": "end" }, time(last)),
    svg("polyline", { points: points.map(point => `${x(point.time)},${y(point.value)}`).join(" ") }),
    svg("circle", { cx: x(last), cy: y(points.at(-1).value), r: 3, fill: "currentColor" }));
}
