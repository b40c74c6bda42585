"""Rank the sections of the manual for its search, so that a reader's own words find a guide.

Zensical's search needs every word of a query, with the manual's ending, and cannot prefer a page. So the
weight of each term in each section is computed here, with BM25F, and `search.js` adds them up. A term is
the stem of a word, two adjacent stems, or an identifier such as `maximum_packet_size`.
"""

import html
import json
import math
import posixpath
import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Iterator
from copy import deepcopy
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import snowballstemmer

DOCS = Path(__file__).absolute().parent
WORD = re.compile(r"[^\W_]+(?:'[^\W\d_]+)?")  # as in search.js
LINK = re.compile(r"\[([^\[\]]+)\]\((?![a-z]+:)([^)#\s]*)(#[^)\s]+)?\)")
STOP_WORDS = frozenset(
    WORD.findall(
        "a an and any are as at be been being by can could do does for get has have how i if in into is it "
        "its know me my of on or possible should so support than that the their them then there this to use "
        "using via want was way we what when which while why with would you your"
    )
)
PAGE_WEIGHTS = {  # the first prefix of a page's path decides
    "index": 0.3,
    "reference/": 0.55,
    "repository/": 0.6,
    "analytics/": 0.8,
    "messaging/": 0.8,
    "tutorials/": 0.8,
    "": 1.0,
}
TITLE_WEIGHT = 6.0  # these three are relative to a word of the text
LINK_WEIGHT = 1.5  # for the text of a link to the section
PATH_WEIGHT = 1.0  # for the titles of its page and of the sections around it
PHRASE_WEIGHT = 0.3
SYNONYM_WEIGHT = 0.8
SATURATION = 3.0  # k1 of BM25
LENGTH_EFFECT = 0.6  # b of BM25

Section = dict[str, Any]
Weights = dict[str, dict[int, float]]  # by term, and by the number of the section

stem = cache(snowballstemmer.stemmer("english").stemWord)


def words_in(markup: str) -> list[str]:
    text = html.unescape(re.sub(r"<[^>]*>", " ", markup)).lower()
    return [word for word in WORD.findall(text) if word not in STOP_WORDS]


def terms_in(markup: str) -> list[str]:
    stems = list(map(stem, words_in(markup)))
    return [*stems, *map(" ".join, pairwise(stems)), *re.findall(r"\w+_\w+", markup.lower(), re.ASCII)]


def read_lines(name: str) -> list[str]:
    lines = (DOCS / name).read_text(encoding="utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def read_search_terms(sections: list[Section]) -> list[str]:
    """Return the readers' phrases for each section. Raise LookupError if a line names none."""
    phrases = dict(line.split(": ") for line in read_lines("search-terms.txt"))
    found = [phrases.pop(each["location"].replace(".html", ""), "") for each in sections]
    if phrases:
        raise LookupError(f"search-terms.txt names sections that do not exist: {', '.join(phrases)}")
    return found


def read_links(pages: Path) -> Iterator[tuple[str, str]]:
    """Yield the location in the site and the text of each link."""
    for page in sorted(pages.rglob("*.md")):
        source = page.relative_to(pages)
        for text, path, anchor in LINK.findall(page.read_text(encoding="utf-8")):
            target = posixpath.normpath((source.parent / path if path else source).as_posix())
            yield target.removesuffix(".md") + ".html" + anchor, text


def count_terms(sections: list[Section], links: dict[str, set[str]]) -> Weights:
    """Return how often each term occurs, by the weight of its field. A word of a long field counts less."""
    counts: Weights = defaultdict(lambda: defaultdict(float))
    for weight, texts in (
        (TITLE_WEIGHT, [each["title"] for each in sections]),
        (TITLE_WEIGHT, read_search_terms(sections)),
        (1.0, [each["text"] for each in sections]),
        (PATH_WEIGHT, [" ".join(each["path"]) for each in sections]),
        (LINK_WEIGHT, [" ".join(sorted(links[each["location"]])) for each in sections]),
    ):
        fields = list(map(terms_in, texts))
        mean_length = sum(map(len, fields)) / sum(map(bool, fields))
        for number, terms in enumerate(fields):
            dilution = 1 - LENGTH_EFFECT + LENGTH_EFFECT * len(terms) / mean_length
            for term in terms:
                counts[term][number] += weight / dilution
    return counts


def add_synonyms(counts: Weights, groups: list[list[str]]) -> Weights:
    """Return counts in which a term also stands for its synonyms."""
    merged = deepcopy(counts)
    for group in groups:
        terms = {" ".join(map(stem, words_in(each))) for each in group}
        for term in terms:
            for synonym in terms - {term}:
                for number, count in counts.get(synonym, {}).items():
                    merged[term][number] += SYNONYM_WEIGHT * count
    return merged


def weigh(term: str, counts: dict[int, float], page_weights: list[float]) -> list[tuple[int, int]]:
    rarity = math.log(len(page_weights) / len(counts)) * (PHRASE_WEIGHT if " " in term else 1)
    return [
        (number, math.ceil(100 * rarity * page_weights[number] * count / (count + SATURATION)))
        for number, count in counts.items()
    ]


def rank(site: Path, pages: Path) -> None:
    """Add the weights to the index of the *site* that was built from *pages*, and replace its worker."""
    index = json.loads((site / "search.json").read_text(encoding="utf-8"))
    sections = index["items"]
    links: dict[str, set[str]] = defaultdict(set)
    for location, text in read_links(pages):
        links[location].add(text)
    groups = [line.split(", ") for line in read_lines("synonyms.txt")]
    counts = add_synonyms(count_terms(sections, links), groups)
    page_weights = [
        next(weight for prefix, weight in PAGE_WEIGHTS.items() if each["location"].startswith(prefix))
        for each in sections
    ]
    texts = [*(f"{each['title']} {each['text']}" for each in sections), *map(" ".join, groups)]
    texts += read_search_terms(sections)
    words = Counter(words_in(" ".join(texts)))
    index["ranking"] = {
        "stop_words": sorted(STOP_WORDS),
        "stems": [(word, stem(word)) for word, _ in words.most_common()],
        "weights": [
            (term, weigh(term, found, page_weights))
            for term, found in counts.items()
            if found and (" " not in term or max(found.values()) > 2)  # the others would triple the file
        ],
    }
    (site / "search.json").write_text(json.dumps(index, separators=(",", ":")), encoding="utf-8")
    [worker] = site.glob("assets/javascripts/workers/search*.js")
    shutil.copy(DOCS / "search.js", worker)
