"""The comparison plays the working tree, and finds the faults that are planted in a copy of it."""

import shlex
import subprocess
import sys

import pytest

from tests.compare import choices
from tests.project.previous_release import replace_packages
from tests.support.releases import ROOT

# This is added to the copy's `broker/__init__.py`.
FAULTS = """
class Faults(HookBase):
    def on_publish(self, client, message):
        return message.payload.strip() != b"7"

    def on_connect(self, client, packet):
        return client.user_name != "grace"

def add_faults(self, *arguments, hooks=(), make=Broker.__init__, **options):
    make(self, *arguments, hooks=[*hooks, Faults()], **options)

Broker.__init__ = add_faults
"""
EXAMPLE = "examples/auth_and_acl.py"

pytestmark = [
    pytest.mark.usefixtures("namespaces"),
    pytest.mark.xdist_group("compare"),  # they share a worker that has imported the broker
]


@pytest.mark.parametrize("consumer", choices.CONSUMERS)
def test_each_consumer_waits_out_an_outage_and_a_kill(run_job, consumer):
    outage = choices.CONSUMERS[consumer].outages[0]
    site = f"consumer={consumer} outage={outage} lasts=60 call_seconds=0.1 restart=kill-after"
    figures = run_job("play", site=choices.parse(site))
    assert figures["notes"] == []
    assert figures["good"] > 20
    assert (figures["undelivered"], figures["stuck"]) == (0, 0)
    assert figures["delay"] > 0 or figures["calls"] > figures["good"]


@pytest.mark.parametrize(
    ("site", "figure", "least"),
    [
        ("outage=ConnectionError lasts=3600", "calls", 150),  # a retry at least every 30 seconds
        ("consumer=follower outage=ConnectionError lasts=1200", "calls", 100),
        ("consumer=webhook outage=400", "lost", 10),
        ("consumer=session qos=0 outage=cut", "undelivered", 10),
        ("consumer=session outage=silent call_seconds=2 burst=300", "delay", 500),
        ("volume=full bytes=100000 period=3", "refused", 10),
        ("uplink=flapping qos=0", "undelivered", 1),
    ],
)
def test_trouble_shows_in_the_figures(run_job, site, figure, least):
    assert run_job("play", site=choices.parse(site))[figure] >= least


@pytest.mark.parametrize(
    ("source", "client", "granted", "denied"),
    [
        (EXAMPLE, "ada", "publish users/ada/x", "publish users/grace/x"),
        ("docs/operations/acl.md", "hub", "read public/x", "read locks/x"),
        ("docs/tutorials/factory.md", "press-1", "publish machines/press-1/x", "publish commands/press-1/x"),
        ("docs/operations/sql-users.md", "ann", "publish devices/ann/x", "publish other/topic"),
    ],
)
def test_rights_are_those_that_the_page_gives(run_job, source, client, granted, denied):
    installations = run_job("prepare", release=str(ROOT), source=source)["installations"]
    first = min(installations, key=lambda each: int(each["name"].partition(":")[2].split(" ")[0] or 0))
    rights = run_job("probe", installation=first)["rights"]
    [own] = [each for label, each in rights.items() if label.startswith(f"{client} over MQTT 5 from another")]
    assert granted in own
    assert denied not in own
    assert not [label for label in rights if label.startswith("stranger") or "wrong-password" in label]


@pytest.fixture
def compare(tmp_path):
    def run(*options, intended=""):
        (tmp_path / "intended.toml").write_text(intended)
        files = ["--folder", tmp_path / "compare", "--intended", tmp_path / "intended.toml"]
        command = [sys.executable, "-m", "tests.compare", ROOT, *files, *options]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr

    return run


@pytest.fixture
def faulty(tmp_path):
    replace_packages(tmp_path / "faulty", ROOT)
    with open(tmp_path / "faulty/broker/__init__.py", "a") as file:
        file.write(FAULTS)
    return tmp_path / "faulty"


def test_worse_site_is_printed_with_the_command_that_replays_it(compare, faulty):
    status, output = compare("--new", faulty, "--consumer", "bridge-out", "--sites", "3")
    assert status == 1, output
    command = shlex.split(next(line for line in output.splitlines() if "make compare" in line))
    assert command[:3] == ["make", "compare", f"NEW={faulty}"]
    site = command[3].removeprefix("SITE=")
    assert f"WORSE: {site}\n" in output

    line = '"lost,missing,undelivered,refused consumer=bridge-out" = "Seven is unlucky."'
    status, output = compare("--new", faulty, "--site", site, intended=line)
    assert status == 0, output
    assert "Seven is unlucky.\n" in output
    assert "Worse: 0, intended: 1" in output


def test_client_that_is_no_longer_admitted_is_printed(compare, faulty):
    status, output = compare("--new", faulty, "--file", EXAMPLE)
    assert status == 1, output
    assert "losses: grace over MQTT 3 from another machine on 1883: connect, publish users/grace/x" in output
    assert "losses: ada" not in output


@pytest.mark.parametrize(
    ("file", "text"),
    [("broker/__init__.py", "import no_such_module"), ("broker/forwards/webhook.py", "def f(:")],
)
def test_version_that_cannot_run_is_an_error(compare, faulty, file, text):
    (faulty / file).write_text(text)
    status, output = compare("--new", faulty, "--sites", "1")
    assert status == 2
    assert "the new version cannot run" in output
    assert text in output
    assert str(faulty / file) in output


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--old", "no-such-commit"], "'no-such-commit' is neither a commit"),
        (["--consumer", "hook"], "consumer cannot be 'hook'"),
        (["--file", "docs/none.md"], "the old version has no page or example 'docs/none.md'"),
        (["--reduce"], "only a single site can be reduced"),
    ],
)
def test_mistake_is_named(compare, options, message):
    status, output = compare(*options)
    assert status == 2
    assert message in output


@pytest.mark.full
@pytest.mark.parametrize(
    ("site", "figure"),
    [
        ("topics=6 period=3 outage=JSONDecodeError expiry=yes", "lost"),
        ("consumer=session source=mqtt3 topics=ever-new retain=yes volume=full", "live"),
    ],
)
def test_faults_of_a_release_are_found_and_reduced(compare, site, figure):
    status, output = compare("--old", "14e40641", "--new", "44b25940", "--site", site, "--reduce")
    assert status == 1, output
    assert f"\n  {figure}: " in output
    assert "expiry=" not in output
