import json
import pkgutil
import subprocess
import sys
from importlib import import_module
from urllib.request import urlopen

import pytest

from broker.operations import admin
from tests.operations.admin.support import TOKEN

# The schema cannot express the grammar of topics, rules and cursors, so a fitting request may be refused.
CONFIG = """
[checks.positive_data_acceptance]
expected-statuses = ["2xx", "400", "404", "409", "410", "422"]
"""


def find_paths():
    modules = [
        import_module(each.name) for each in pkgutil.walk_packages(admin.__path__, f"{admin.__name__}.")
    ]
    classes = {each for module in modules for each in vars(module).values() if isinstance(each, type)}
    return sorted(
        {each.route.path for kind in classes for each in vars(kind).values() if hasattr(each, "route")}
    )


def test_every_route_has_a_case(start):
    with urlopen(f"{start().broker.http_address}/api/v1/openapi.json") as response:
        assert sorted(json.load(response)["paths"]) == find_paths()


@pytest.mark.full
@pytest.mark.parametrize("part", ["--phases=stateful", *(f"--include-path={each}" for each in find_paths())])
def test_api_conforms_to_its_document(start, tmp_path, part):
    site = start(f"http.token={TOKEN}")
    site.connect("0", "#", "$queue/0", user_name="ann")
    site.connect("away", "0", offline=True)
    site.publish_all(["0", "$queue/0"], b"\xff", retain=True)
    (tmp_path / "schemathesis.toml").write_text(CONFIG)
    command = [sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()", "run"]
    command += [f"{site.broker.http_address}/api/v1/openapi.json", "-H", f"Authorization: Bearer {TOKEN}"]
    command += ["--checks=all", "--max-examples=20", "--seed=1", "--suppress-health-check=all", "--no-color"]
    command += ["--request-timeout=120", "--max-response-time=120"]  # it asks for the most costly hash
    done = subprocess.run([*command, part], cwd=tmp_path, capture_output=True, text=True)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
