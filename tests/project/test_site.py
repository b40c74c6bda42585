"""Build the manual, and check the result."""

import json
import os
import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

import broker.testing
from docs.api_reference import regenerate
from docs.build import find_pages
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


def test_search_index_puts_guides_above_rules_pages(pages):
    site = min(pages, key=lambda path: len(path.parts)).parent
    items = json.loads((site / "search.json").read_text())["items"]
    found = [each["location"] for each in items if "batches" in each["title"].lower()]
    assert found and not any("-rules" in each for each in found)
    assert "reference/handler-rules.html#batches" in [
        each["location"] for each in items if "Batches" in each["path"]
    ]
    assert "-rules" in items[-1]["location"]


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
