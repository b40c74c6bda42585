// The model of the topic tree: retained branches, which are loaded when they open, merged with live messages.

import { get } from "./api.js";

const PAGE_LEVELS = 200;
const MAX_LIVE_TOPICS = 3000;
const MAX_TAIL_MESSAGES = 1000;
const MAX_HISTORY = 100; // messages per topic
const MIN_RELOAD_MS = 2000;
const RELOAD_PAUSE_FACTOR = 30; // a reload searches whole branches, so large ones are reloaded less often
const collator = new Intl.Collator("en", { numeric: true });

export class Tree {
  branches = new Map(); // by prefix: the loaded levels by name, and the number that remain
  history = new Map(); // by topic: the live messages, oldest first
  tail = [];
  sequence = 0;
  overflowed = false;
  sampled = false;
  polledAt = 0;
  isStale = false;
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
      this.history.delete(message.topic);
      if (message.size || !message.retain) this.history.set(message.topic, [...earlier, message].slice(-MAX_HISTORY));
      this.isStale ||= message.retain;
    }
    this.overflowed ||= live.overflowed || this.history.size > MAX_LIVE_TOPICS;
    [...this.history.keys()].slice(0, -MAX_LIVE_TOPICS).forEach(topic => this.history.delete(topic));
    this.tail = [...this.tail, ...live.tail].slice(-MAX_TAIL_MESSAGES);
    this.sampled ||= live.sampled;
    this.isStale ||= live.sampled;
    this.sequence = live.sequence;
    this.polledAt = Date.now();
  }

  // Load a branch again, and `extra` more levels of it.
  async load(prefix, extra = 0) {
    const wanted = Math.max(PAGE_LEVELS, (this.branches.get(prefix)?.levels.size ?? 0) + extra);
    const branch = { levels: new Map(), remaining: 1 };
    for (let offset = 0; offset < wanted && branch.remaining; offset += 1000) {
      const limit = Math.min(1000, wanted - offset);
      const { items, remaining } = await get("retained-tree", { prefix, filter: this.filter, search: this.search, offset, limit });
      items.forEach(item => branch.levels.set(item.name, item));
      branch.remaining = remaining;
    }
    this.branches.set(prefix, branch);
  }

  loadMore(prefix) {
    return this.load(prefix, 1000);
  }

  // Load the visible branches again if retained messages have changed, and forget the others.
  async reloadIfStale(visible) {
    if (!this.isStale || Date.now() < this.reloadAt) return;
    const started = Date.now();
    this.isStale = false;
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
    for (const { name, below, message } of this.branches.get(prefix)?.levels.values() ?? []) {
      Object.assign(nodeOf(name), { below, retained: message });
    }
    for (const topic of liveTopics) {
      const end = topic.indexOf("/", prefix.length);
      if (end < 0) nodeOf(topic.slice(prefix.length)).live = this.history.get(topic).at(-1);
      else nodeOf(topic.slice(prefix.length, end)).liveTopics.push(topic);
    }
    return [...nodes.values()].sort((a, b) => collator.compare(a.name, b.name));
  }

  // Return the loaded level of a topic: its retained message, and the number of retained topics below it.
  level(path) {
    const start = path.lastIndexOf("/") + 1;
    return this.branches.get(path.slice(0, start))?.levels.get(path.slice(start));
  }

  forgetRetained(path) {
    for (const [topic, messages] of this.history) {
      if (`${topic}/`.startsWith(`${path}/`) && messages.at(-1).retain) this.history.delete(topic);
    }
    this.isStale = true;
    this.reloadAt = 0;
  }
}
