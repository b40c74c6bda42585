// Formats numbers, times and names.

const SHOWN_NAME = { start: 40, end: 20 }; // characters
const QUOTED_NAME = { start: 400, end: 200 }; // a question must tell similar names apart
const compactFormat = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 2 });
const timeFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dateTimeFormat = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

export const count = value => value?.toLocaleString("en") ?? "–";
export const compact = value => compactFormat.format(value.toPrecision(3));
export const time = unixSeconds => timeFormat.format(unixSeconds * 1000);
export const dateTime = unixSeconds => dateTimeFormat.format(unixSeconds * 1000);
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const sentence = text => `${text[0].toUpperCase()}${text.slice(1)}${text.endsWith(".") ? "" : "."}`;

// The result is only for display. It keeps the end, where similar names tend to differ.
export function shorten(name, { start, end } = SHOWN_NAME) {
  const characters = [...name];
  return characters.length <= start + end ? name : [...characters.slice(0, start), "…", ...characters.slice(-end)].join("");
}

export const quoted = name => JSON.stringify(shorten(name, QUOTED_NAME));

export function bytes(value) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, value)) / 3));
  return `${Number((value / 1000 ** power).toPrecision(3))} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

export function duration(seconds) {
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (hours >= 24) return `${Math.floor(hours / 24)} d${hours % 24 ? ` ${hours % 24} h` : ""}`;
  if (hours) return `${hours} h${minutes % 60 ? ` ${minutes % 60} min` : ""}`;
  return minutes ? `${minutes} min` : `${Math.floor(seconds)} s`;
}

// Indent JSON without parsing its numbers, which JavaScript might round. Return other text as it is.
export function indentJson(text) {
  try {
    if (typeof JSON.parse(text) !== "object") return text;
  } catch {
    return text;
  }
  let depth = 0;
  const newLine = change => `\n${"  ".repeat(Math.min(20, depth += change))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, token => {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    return token === ":" ? ": " : token.trim();
  });
}
