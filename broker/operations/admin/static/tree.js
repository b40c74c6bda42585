// The model of the topic tree: retained branches, which are loaded when they open, merged with live messages.

import { get } from "./api.js";
import { askEachNode, getFrom } from "./nodes.js";

const PAGE_LEVELS = 200;
const MAX_LIVE_TOPICS = 3000;
const MAX_TAIL_MESSAGES = 1000;
const MAX_HISTORY = 100; // messages per topic
const MIN_RELOAD_MS = 2000; // open branches are reloaded, because no live message reveals an expiry
const RELOAD_PAUSE_FACTOR = 20; // a reload searches whole branches, so large ones are reloaded less often
const collator = new Intl.Collator("en", { numeric: true });

const parentOf = path => path.slice(0, path.lastIndexOf("/") + 1);

export class Tree {
  branches = new Map(); // by prefix: the loaded levels by name, the number that remain, and when they were requested
  history = new Map(); // by topic: the live messages, oldest first
  tail = [];
  sequences = new Map(); // of the latest answer, by node and filter
  missing = []; // the names of the nodes that did not answer
  pinned = null; // the selected topic's path and a branch with only that, which no folding or filter affects
  overflowed = false;
  sampled = false;
  polledAt = 0;
  reloadAt = 0;

  // `query` is a filter if one of its levels is a wildcard, and otherwise a text to search for.
  constructor(query) {
    const levels = query.split("/");
    const isFilter = levels.includes("+") || levels.includes("#");
    this.query = query;
    this.search = isFilter ? "" : query.trim().toLowerCase();
    this.filter = isFilter ? query : /^\$[^+#]*$/.test(levels[0]) ? `${levels[0]}/#` : "#";
    // The broker samples heavy traffic, so a text that may be a whole topic is also watched by itself.
    this.exactTopic = /[+#]/.test(query) ? null : query;
  }

  async #watch(node, filter) {
    const source = JSON.stringify([node.is_self || node.id, filter]);
    const live = await getFrom(node, "topics", { filter, after: this.sequences.get(source) ?? 0 });
    this.sequences.set(source, live.sequence);
    const isWanted = ({ topic, payload }) =>
      (topic === this.exactTopic) === (filter === this.exactTopic) && `${topic}\0${payload}`.toLowerCase().includes(this.search);
    const mark = message => ({ ...message, node, key: `${source} ${message.sequence}` });
    return { ...live, topics: live.topics.filter(isWanted).map(mark), tail: live.tail.filter(isWanted).map(mark) };
  }

  async poll() {
    const filters = this.exactTopic ? [this.filter, this.exactTopic] : [this.filter];
    const { answers, missing } = await askEachNode(node => Promise.all(filters.map(filter => this.#watch(node, filter))));
    const watches = answers.flatMap(each => each.answer);
    const oldestFirst = (a, b) => (a.node === b.node ? a.sequence - b.sequence : a.time - b.time);
    const tail = watches.flatMap(each => each.tail).sort(oldestFirst);
    const messages = new Map([...watches.flatMap(each => each.topics), ...tail].map(message => [message.key, message]));
    for (const message of [...messages.values()].sort(oldestFirst)) {
      const earlier = this.history.get(message.topic) ?? [];
      message.seenAt = performance.now();
      this.history.delete(message.topic);
      if (message.size || !message.retain) this.history.set(message.topic, [...earlier, message].slice(-MAX_HISTORY));
    }
    this.overflowed ||= watches.some(each => each.overflowed) || this.history.size > MAX_LIVE_TOPICS;
    const oldest = [...this.history.keys()].slice(0, -MAX_LIVE_TOPICS);
    oldest.filter(topic => topic !== this.pinned?.path).forEach(topic => this.history.delete(topic));
    this.tail = [...this.tail, ...tail].slice(-MAX_TAIL_MESSAGES);
    this.sampled ||= watches.some(each => each.sampled);
    this.missing = missing;
    this.polledAt = Date.now();
  }

  // Load a branch again, and `extra` more levels of it.
  async load(prefix, extra = 0) {
    const wanted = Math.max(PAGE_LEVELS, (this.branches.get(prefix)?.levels.size ?? 0) + extra);
    const branch = { levels: new Map(), remaining: 1, requestedAt: performance.now() };
    const query = { prefix, filter: this.filter, search: this.search, details: "true" };
    for (let offset = 0; offset < wanted && branch.remaining; offset += 1000) {
      const limit = Math.min(1000, wanted - offset);
      const { items, remaining } = await get("retained-tree", { ...query, offset, limit });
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

  async loadPinned() {
    const { pinned } = this;
    if (!pinned) return;
    const requestedAt = performance.now();
    const { items } = await get("retained-tree", { prefix: parentOf(pinned.path), filter: `${pinned.path}/#` });
    if (pinned.branch?.requestedAt > requestedAt) return;
    pinned.branch = { levels: new Map(items.map(item => [item.name, item])), remaining: 0, requestedAt };
  }

  loadMore(prefix) {
    return this.load(prefix, 1000);
  }

  // Load the visible branches again, and forget the others. No live message reveals an expiry or another node's change.
  async reloadIfDue(visible) {
    if (Date.now() < this.reloadAt) return;
    const started = Date.now();
    await this.loadPinned();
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
  describe(path, branch = this.branches.get(parentOf(path))) {
    const level = branch?.levels.get(path.slice(parentOf(path).length));
    const messages = this.history.get(path) ?? [];
    let retained = level?.message;
    const live = messages.findLast(message => message.retain);
    if (live) {
      const isNews = !branch || live.seenAt >= branch.requestedAt || (!level && branch.remaining);
      if (isNews || (live.size === retained?.size && live.checksum === retained.checksum)) retained = live;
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
