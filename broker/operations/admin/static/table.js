// A table that shows one page of an API list.

import { get } from "./api.js";
import { empty, html, render } from "./dom.js";
import { sentence } from "./format.js";
import { linkTo } from "./links.js";

const PAGE_SIZE = 50;
const TYPING_PAUSE_MS = 200;

export function onSearch(input, action) {
  let timer;
  input.oninput = () => {
    clearTimeout(timer);
    timer = setTimeout(action, TYPING_PAUSE_MS);
  };
}

// Return the query that finds whatever a row shows.
export function searchOf(input) {
  const search = input.value.trim();
  return search ? { search, details: "true" } : {};
}

export const olderNodes = new Set(); // the names of those that run an earlier release

export const missingNotes = (nodeNames = [], effect) =>
  nodeNames.map(name => html("p", { class: "note warning" },
    "Node ", linkTo("node", name), ` ${olderNodes.has(name) ? "runs an earlier release" : "does not answer"}, so ${effect}.`));

export class PagedTable {
  #element;
  #source;
  #cursors = [""]; // of each page up to the current one
  #requests = 0;

  // `source()` returns { path, query, columns, emptyText, key }.
  constructor(element, source) {
    this.#element = element;
    this.#source = source;
  }

  clear() {
    this.#cursors = [""];
    this.#requests++;
    render(this.#element, []);
  }

  restart() {
    return this.#goTo([""]);
  }

  #goTo(cursors) {
    this.#cursors = cursors;
    return this.refresh();
  }

  // Return the page, or nothing if the table shows an error instead.
  async refresh() {
    const { path, query, columns, emptyText, key } = this.#source();
    const request = ++this.#requests;
    let page;
    let content;
    try {
      page = await get(path, { ...query, limit: PAGE_SIZE, cursor: this.#cursors.at(-1) });
      if (request !== this.#requests) return page;
      if (!page.items.length && this.#cursors.length > 1) return this.#goTo(this.#cursors.slice(0, -1));
      const note = query?.search ? "Nothing matches the search." : emptyText;
      content = [page.items.length ? table(columns, page.items, key) : empty(note), ...this.#pager(page.next)];
      content.push(...missingNotes(page.unreachable, "its entries are missing"));
    } catch (error) {
      if (error.status === 410) return this.restart();
      content = [empty(sentence(error.message))];
    }
    if (request === this.#requests) render(this.#element, content);
    return page;
  }

  #pager(next) {
    const cursors = this.#cursors;
    if (cursors.length === 1 && !next) return [];
    const button = (text, enabled, target) =>
      html("button", { disabled: enabled ? undefined : "", onclick: () => this.#goTo(target) }, text);
    return [
      html("div", { class: "row pager" },
        html("span", { class: "muted" }, `Page ${cursors.length}`),
        button("Previous", cursors.length > 1, cursors.slice(0, -1)),
        button("Next", next, [...cursors, next])),
    ];
  }
}

// A column is [title, item => content, classes]. `key(item)` identifies a row, whose element then moves with it.
export function table(columns, items, key) {
  const titles = columns.map(([title, , classes]) => html("th", { class: classes }, title));
  const cells = item =>
    columns.map(([, content, classes = ""]) => html("td", { class: `clip ${classes}` }, content(item) ?? "–"));
  return html("div", { class: "scroll" },
    html("table", {},
      html("thead", {}, html("tr", {}, titles)),
      html("tbody", {}, items.map(item => html("tr", { key: key(item), tabindex: "-1" }, cells(item))))));
}
