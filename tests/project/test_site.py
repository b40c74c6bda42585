"""Build the manual, and check the result."""

import os
import re
import subprocess
import sys
import tomllib
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from playwright.sync_api import expect

import broker.testing
from docs.api_reference import regenerate
from docs.build import find_pages
from tests.operations.admin.chromium import browser as browser
from tests.project.manual import ROOT

pytestmark = pytest.mark.xdist_group("site")  # build only once
API_PAGES = find_pages("api*.md")


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.anchors = set()
        self.references = []
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src"):
                self.references.append((tag, urlsplit(value)))


@pytest.fixture(scope="module")
def pages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("manual")
    done = subprocess.run([sys.executable, ROOT / "docs/build.py", folder], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return {path: Page(path) for path in (folder / "site").rglob("*.html") if path.name != "404.html"}


def test_links_resolve_and_nothing_loads_from_other_hosts(pages):
    assert "minimal.py.html" in {path.name for path in pages}
    for path, page in pages.items():
        for tag, url in set(page.references):
            where = f"{path.name}: {url.geturl()}"
            if url.netloc:
                assert tag == "a", where
                continue
            target = Path(os.path.normpath(path.parent / unquote(url.path))) if url.path else path
            assert target.is_file(), where
            assert not url.fragment or url.fragment in pages[target].anchors, where


@pytest.fixture(scope="module")
def search(pages, browser):
    """Return a function that types into the site's search, and returns the locator of the results."""
    site = min(pages, key=lambda path: len(path.parts)).parent
    page = browser.new_page()
    complaints = []
    page.on("pageerror", lambda error: complaints.append(error))
    page.route(
        "http://127.0.0.1/**", lambda route: route.fulfill(path=site / urlsplit(route.request.url).path[1:])
    )
    page.goto("http://127.0.0.1/index.html")
    page.locator(".md-search__button").click()
    status = page.locator("[role=status][aria-live]")

    def type_in(text):
        page.get_by_role("combobox").fill("zzzzzz")
        expect(status).to_have_text("No results")
        page.get_by_role("combobox").fill(text)
        expect(status).to_have_text(re.compile(r"[\d,]+ results?"))
        return page.get_by_role("option")

    yield type_in
    assert complaints == []


def first_hit(results):
    return results.first.evaluate("link => link.pathname.slice(1).replace('.html', '') + link.hash")


def test_first_hit_is_the_right_guide_for_nine_searches_in_ten(search):
    questions = tomllib.loads(Path(__file__).with_name("searches.toml").read_text())["question"]
    searches = [(term, each["answers"]) for each in questions for term in each["terms"]]
    misses = {term: hit for term, answers in searches if (hit := first_hit(search(term))) not in answers}
    assert len(misses) <= len(searches) / 10, misses


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ("firmware", "python/files"),
        ("firmw", "python/files"),
        ("How do I ban a user?", "operations/users#ban-"),
        ("k8s", "operations/deployment#run-on-kubernetes"),
        ("SNI", "python/hooks#find-the-host-name"),
        ("cookie login", "python/embedding#log-in-browsers"),
        ("latest value slow consumer", "python/handlers-in-production#let-a-slow-consumer"),
        ("quotas", "python/hooks#give-each-device-a-quota"),
        ("batches", "python/applications#save-messages-in-batches"),
        ("LiteralTopic", "reference/api#literaltopic"),
        ("list_subscriptions", "reference/api#brokerlist_subscriptions"),
        ("constructor <b> quota", "python/hooks#give-each-device-a-quota"),
    ],
)
def test_first_hit(search, text, start):
    assert first_hit(search(text)).startswith(start)


def test_search_marks_the_words_and_loads_more_results(search):
    results = search("retaining")
    expect(results.first.locator("mark").first).to_have_text(re.compile("^[Rr]etain"))
    results.last.scroll_into_view_if_needed()
    expect(results.nth(15)).to_be_attached()
    links = results.evaluate_all("links => links.map(link => link.href)")
    assert len(set(links)) == len(links)


@pytest.mark.parametrize("path", API_PAGES, ids=lambda path: path.name)
def test_api_reference_is_current(path):
    assert path.read_text() == regenerate(path.read_text()), "run: python docs/api_reference.py"


def test_api_reference_has_every_export():
    described = set()
    for path in API_PAGES:
        for section in re.split(r"(?m)^## ", path.read_text())[1:]:
            name = section.split("`")[1]
            members = re.findall(r"(?m)^(?:### `\w+\.|- `)(\w+)", section)
            described |= {name, *(f"{name}.{member}" for member in members)}
    names = set(broker.__all__) - {"__version__"}
    names |= set(broker.testing.__all__)
    for kind in (broker.Broker, broker.HookBase, broker.BroadcastQueue):
        members = (name for name, value in vars(kind).items() if hasattr(value, "__get__"))
        names |= {f"{kind.__name__}.{name}" for name in members if not name.startswith("_")}
    assert names - described == set()


def test_links_lead_from_the_readme_to_every_page():
    reached = [ROOT / "README.md"]
    for page in reached:
        links = re.findall(r"\]\(([\w./-]+\.md)", page.read_text())
        reached += {(page.parent / link).resolve() for link in links}.difference(reached)
    assert set(find_pages()).difference(reached) == set()
