// Replaces Zensical's search worker. It adds up the weights that ranking.py has put in search.json.
"use strict";

const [SET_UP, READY, QUERY, RESULT] = [0, 1, 2, 3]; // the types of Zensical's messages
const PAGE_SIZE = 10;
const MIN_STEM_LETTERS = 3;
const MAX_ENDING_LETTERS = 4;
const WORD = /[\p{L}\p{N}]+(?:'\p{L}+)?/gu;

let sections, stems, weights, stopWords;

// Return the stem of a word. One that the manual lacks may be half typed, or have another ending.
function stemOf(word) {
  if (stems.has(word)) return stems.get(word);
  if (weights.has(word)) return word;
  for (const [known, stem] of stems) if (known.startsWith(word)) return stem; // the commonest comes first
  const shortest = Math.max(MIN_STEM_LETTERS, word.length - MAX_ENDING_LETTERS);
  for (let length = word.length - 1; length >= shortest; length--) {
    if (weights.has(word.slice(0, length))) return word.slice(0, length);
  }
  return word;
}

// Return the numbers of the matching sections, best first. A section loses for each word that it lacks.
function rank(terms, identifiers) {
  const phrases = terms.slice(1).map((term, index) => `${terms[index]} ${term}`);
  const scores = new Map();
  const matchedWords = new Map();
  for (const term of new Set([...terms, ...phrases, ...identifiers])) {
    for (const [id, weight] of weights.get(term) ?? []) {
      scores.set(id, (scores.get(id) ?? 0) + weight);
      if (terms.includes(term)) matchedWords.set(id, (matchedWords.get(id) ?? 0) + 1);
    }
  }
  const score = (id) => scores.get(id) * Math.sqrt(matchedWords.get(id) ?? 1);
  return [...scores.keys()].sort((a, b) => score(b) - score(a));
}

function highlight(section, field, terms) {
  const text = section[field].replace(/<[^>]*>|&[#\w]+;/g, (markup) => " ".repeat(markup.length));
  const ranges = [...text.matchAll(WORD)]
    .filter(([word]) => terms.includes(stems.get(word.toLowerCase())))
    .map(({ 0: word, index }) => ({ start: index, end: index + word.length, value: word.length }));
  return { field, value: { highlight: { ranges } } };
}

function search({ input, page }) {
  const text = typeof input === "string" ? input.toLowerCase().replaceAll("’", "'") : "";
  const terms = (text.match(WORD) ?? []).filter((word) => !stopWords.has(word)).map(stemOf);
  const found = rank(terms, text.match(/\w+_\w+/g) ?? []);
  const from = page?.from ?? 0;
  const next = from + PAGE_SIZE;
  return {
    items: found.slice(from, next).map((id) => ({
      id,
      matches: ["title", "text"].map((field) => highlight(sections[id], field, terms)),
    })),
    pagination: {
      total: found.length,
      prev: from ? { from: from - PAGE_SIZE } : undefined,
      next: next < found.length ? { from: next } : undefined,
    },
  };
}

self.onmessage = ({ data: { type, data } }) => {
  if (type === SET_UP) {
    sections = data.items;
    stems = new Map(data.ranking.stems);
    weights = new Map(data.ranking.weights);
    stopWords = new Set(data.ranking.stop_words);
    self.postMessage({ type: READY });
  } else if (type === QUERY) {
    self.postMessage({ type: RESULT, data: search(data) });
  }
};
