// The model of the topic tree: retained branches, which are loaded when they open, merged with live messages.

import { get } from "./api.js";

const PAGE_LEVELS = 200;
const MAX_LIVE_TOPICS = 3000;
const MAX_TAIL_MESSAGES = 1000;
const MAX_HISTORY = 100; // messages per topic
const MIN_RELOAD_MS = 2000;
const RELOAD_PAUSE_FACTOR = 20; // a reload searches whole branches, so large ones are reloaded less often
const collator = new Intl.Collator("en", { numeric: true });

export class Tree {
  branches = new Map(); // by prefix: the loaded levels by name, the number that remain, and when they were requested
  history = new Map(); // by topic: the live messages, oldest first
  tail = [];
  sequence = 0;
  overflowed = false;
  sampled = false;
  polledAt = 0;
  reloadAt = 0;

  // `query` is a topic filter, or a word to search for.
  constructor(query) {
    this.query = query;
    this.search = /[/+#]|^\$/.test(query) ? "" : query.trim().toLowerCase();
    this.filter = this.search ? "#" : query;
  }

  async poll() {
    const live = await get("topics", { filter: this.filter, after: this.sequence });
    for (const key of ["topics", "tail"]) live[key] = live[key].filter(({ topic }) => topic.toLowerCase().includes(this.search));
    const messages = new Map([...live.topics, ...live.tail].map(message => [message.sequence, message]));
    for (const message of [...messages.values()].sort((a, b) => a.sequence - b.sequence)) {
      const earlier = this.history.get(message.topic) ?? [];
      message.seenAt = performance.now();
      this.history.delete(message.topic);
      if (message.size || !message.retain) this.history.set(message.topic, [...earlier, message].slice(-MAX_HISTORY));
    }
    this.overflowed ||= live.overflowed || this.history.size > MAX_LIVE_TOPICS;
    [...this.history.keys()].slice(0, -MAX_LIVE_TOPICS).forEach(topic => this.history.delete(topic));
    this.tail = [...this.tail, ...live.tail].slice(-MAX_TAIL_MESSAGES);
    this.sampled ||= live.sampled;
    this.sequence = live.sequence;
    this.polledAt = Date.now();
  }

  // Load a branch again, and `extra` more levels of it.
  async load(prefix, extra = 0) {
    const wanted = Math.max(PAGE_LEVELS, (this.branches.get(prefix)?.levels.size ?? 0) + extra);
    const branch = { levels: new Map(), remaining: 1, requestedAt: performance.now() };
    for (let offset = 0; offset < wanted && branch.remaining; offset += 1000) {
      const limit = Math.min(1000, wanted - offset);
      const { items, remaining } = await get("retained-tree", { prefix, filter: this.filter, search: this.search, offset, limit });
      items.forEach(item => branch.levels.set(item.name, item));
      branch.remaining = remaining;
    }
    if (this.branches.get(prefix)?.requestedAt > branch.requestedAt) return;
    this.branches.set(prefix, branch);
    this.#forgetRemoved(prefix, branch);
  }

  // Forget the live topics whose last message was retained, and has since expired or been deleted.
  #forgetRemoved(prefix, { levels, remaining, requestedAt }) {
    for (const [topic, messages] of this.history) {
      const { retain, seenAt } = messages.at(-1);
      if (!retain || seenAt >= requestedAt || !topic.startsWith(prefix)) continue;
      const [name, next] = topic.slice(prefix.length).split("/", 2);
      const level = levels.get(name);
      const mayExist = level ? (next === undefined ? level.message : level.below) : remaining;
      if (!mayExist) this.history.delete(topic);
    }
  }

  loadMore(prefix) {
    return this.load(prefix, 1000);
  }

  // Load the visible branches again, and forget the others. No live message reveals an expiry or another node's change.
  async reloadIfDue(visible) {
    if (Date.now() < this.reloadAt) return;
    const started = Date.now();
    for (const prefix of [...this.branches.keys()]) {
      if (visible.has(prefix)) await this.load(prefix);
      else this.branches.delete(prefix);
    }
    this.reloadAt = Date.now() + Math.max(MIN_RELOAD_MS, RELOAD_PAUSE_FACTOR * (Date.now() - started));
  }

  // Return the nodes below `prefix`. `liveTopics` are the live topics that begin with it.
  children(prefix, liveTopics) {
    const nodes = new Map();
    const nodeOf = name => {
      if (!nodes.has(name)) nodes.set(name, { name, path: prefix + name, below: 0, liveTopics: [] });
      return nodes.get(name);
    };
    for (const { name, below } of this.branches.get(prefix)?.levels.values() ?? []) nodeOf(name).below = below;
    for (const topic of liveTopics) {
      const end = topic.indexOf("/", prefix.length);
      if (end < 0) nodeOf(topic.slice(prefix.length));
      else nodeOf(topic.slice(prefix.length, end)).liveTopics.push(topic);
    }
    return [...nodes.values()].sort((a, b) => collator.compare(a.name, b.name));
  }

  // Return a topic's latest message, its retained message, which may be an older one, and the retained topics below it.
  describe(path) {
    const start = path.lastIndexOf("/") + 1;
    const branch = this.branches.get(path.slice(0, start));
    const level = branch?.levels.get(path.slice(start));
    const messages = this.history.get(path) ?? [];
    let retained = level?.message;
    const live = messages.findLast(message => message.retain);
    if (live) {
      const isNews = !branch || live.seenAt >= branch.requestedAt || (!level && branch.remaining);
      if (isNews || (live.payload === retained?.payload && live.size === retained.size)) retained = live;
    }
    const last = messages.at(-1);
    return { latest: last && !last.retain ? last : retained, retained, below: level?.below ?? 0 };
  }

  // Forget the retained messages that were just deleted, before the next load confirms it.
  forgetRetained(isDeleted) {
    for (const [topic, messages] of this.history) {
      if (isDeleted(topic) && messages.at(-1).retain) this.history.delete(topic);
    }
    this.reloadAt = 0;
  }
}
