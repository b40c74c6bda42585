"""Run sites and installations on both versions, and report what differs."""

import itertools
import shlex
from collections import Counter, defaultdict

from tests.compare.choices import describe, make_plain, simplify
from tests.compare.ledger import FAILURES, FIGURES, find_worse, has_failed

SOURCES = ("README.md", "docs/**/*.md", "examples/*.py", "examples/*/*.py")
MAX_SHOWN = 6  # clients of an installation, and rights of a client
RIGHTS_LEGEND = """These are the clients that the new version admits.
`subscribe` lists the filters that it accepts, and `read` the topics that it then delivers."""


def shorten(items):
    items = list(items)
    return ", ".join(items[:MAX_SHOWN]) + f" and {len(items) - MAX_SHOWN} more" * (len(items) > MAX_SHOWN)


def print_rights(rights_by_client):
    """Print the clients that have the same rights together."""
    clients = defaultdict(list)
    for label, rights in rights_by_client.items():
        clients[tuple(rights)].append(label)
    for rights, labels in clients.items():
        print(*(f"  {label}" for label in labels), sep="\n")
        for verb, group in itertools.groupby(rights, lambda right: right.partition(" ")[0]):
            print(f"    {verb}", *(right.partition(" ")[2] for right in group))


def find_changed_rights(old, new):
    """Return each change as its figure, the client's label and the right."""
    if old.get("has_started") and not new.get("has_started"):
        return {("start", "", "")}
    if not old.get("has_started"):
        return set()
    before, after = (
        {(label, right) for label, rights in each["rights"].items() for right in rights}
        for each in (old, new)
    )
    changes = {("gains", *each) for each in after - before} | {("losses", *each) for each in before - after}
    if FIGURES["calls"].is_worse(old["calls"], new["calls"]):
        changes.add(("calls", "", ""))
    return changes


class Comparison:
    """*replay* is the command that replays a finding, without the finding's own variable."""

    def __init__(self, lanes, old, new, intended, replay):
        self.lanes = lanes
        self.old = old
        self.new = new
        self.intended = intended
        self.replay = replay
        self.counts = Counter()

    def _run_both(self, lane, name, **arguments):
        return [lane.run(version, name, **arguments) for version in (self.old, self.new)]

    def _confirm(self, lane, find, name, **arguments):
        """Return both results, and the findings that a replay shows too."""
        results = self._run_both(lane, name, **arguments)
        if findings := find(*results):
            results = self._run_both(lane, name, may_reuse=False, **arguments)
            again = find(*results)
            self.counts["unconfirmed"] += not set(findings) & set(again)
            findings = [each for each in findings if each in again]
        return results, findings

    # ---- sites

    def compare_sites(self, sites):
        print(f"Playing {len(sites)} sites on both versions.", flush=True)
        failing = []
        played = self.lanes.map(lambda lane, site: self._confirm(lane, find_worse, "play", site=site), sites)
        for site, ((old, new), worse) in zip(sites, played, strict=True):
            self.counts.update(sites=1, unplayed="good" not in old, better=bool(find_worse(new, old)))
            if not self._report_site(site, old, new, worse) and has_failed(old) and has_failed(new):
                failing.append((site, old, new))
        self.counts["failing"] = len(failing)
        if failing:
            print("\nBoth versions lose or stick at these sites, which SITE replays too:")
        for site, old, new in sorted(failing, key=lambda each: describe(each[0])):
            names = [name for name in (*FAILURES, "missing") if new.get(name)]
            figures = [f"{name} {old.get(name, 0)} -> {new[name]}" for name in names]
            print(f"  {', '.join(figures + new['notes'][:1])}: {describe(site)}")

    def _report_site(self, site, old, new, worse):
        """Print the site and return True if it is worse in a way that is not intended."""
        unintended = [name for name in worse if not self.intended.excuses(name, site)]
        self.counts.update(worse=bool(unintended), intended=bool(worse and not unintended))
        if unintended:
            print(f"\nWORSE: {describe(site)}")
            for name in unintended:
                print(f"  {name}: {old.get(name, 0)} -> {new[name]} {FIGURES[name].meaning}")
            for note in new["notes"]:
                print(f"  {note}")
            print(f"  {self.replay} SITE={shlex.quote(describe(site))}", flush=True)
        return bool(unintended)

    def show_site(self, site, *, should_reduce):
        [_] = self.lanes.map(lambda lane, _: self._show_site(lane, site, should_reduce), [None])

    def _show_site(self, lane, site, should_reduce):
        if should_reduce:
            site = self._reduce(lane, site)
        logs = {version: version.tree / "broker.log" for version in (self.old, self.new)}
        old, new = (lane.run(each, "play", may_reuse=False, site=site, log=str(logs[each])) for each in logs)
        print(f"{describe(site)}\n\n{'':12}{'old':>7}{'new':>7}")
        for name, meaning in {"good": "good messages", **{k: v.meaning for k, v in FIGURES.items()}}.items():
            print(f"{name:12}{old.get(name, '-'):>7}{new.get(name, '-'):>7}  {meaning}")
        for version, figures in zip(logs, (old, new), strict=True):
            print(*figures["notes"], f"The {version.tree.name} version's log is {logs[version]}", sep="\n")
        self.counts.update(sites=1, unplayed="good" not in old, failing=has_failed(old) and has_failed(new))
        self._report_site(site, old, new, find_worse(old, new))

    def _reduce(self, lane, site):
        """Give each choice its plainest value, if the site then stays worse in its gravest figure."""
        worse = find_worse(*self._run_both(lane, "play", site=site))
        for name, value in make_plain(site["consumer"]).items():
            plainer = simplify(site | {name: value})
            if (
                worse
                and plainer != site
                and worse[0] in find_worse(*self._run_both(lane, "play", site=plainer))
            ):
                site = plainer
        return site

    # ---- installations

    def list_sources(self):
        files = self.old.files
        return [str(file.relative_to(files)) for pattern in SOURCES for file in sorted(files.glob(pattern))]

    def compare_access(self, sources, *, shows_rights=False):
        def prepare(lane, source):
            return lane.run(self.old, "prepare", release=str(self.old.files), source=source)

        def probe(lane, pair):
            return self._confirm(lane, find_changed_rights, "probe", installation=pair[1])

        print("\nStarting the old version's programs and files on both versions.", flush=True)
        if shows_rights:
            print(RIGHTS_LEGEND)
        pairs = []
        unstarted = []
        for source, result in zip(sources, self.lanes.map(prepare, sources), strict=True):
            pairs += [(source, each) for each in result.get("installations", ())]
            unstarted += [f"{source}: {note}" for note in result.get("notes", ())]
            self.counts["unplayed"] += bool(result.get("errors"))
        for (source, each), ((old, new), changes) in zip(pairs, self.lanes.map(probe, pairs), strict=True):
            self.counts.update(installations=bool(old.get("has_started")), unplayed=bool(old.get("errors")))
            if not old.get("has_started"):
                unstarted.append(": ".join([each["name"], *old["notes"]]))
            if shows_rights:
                print(f"\n{each['name']}: {shlex.join(each['command'])}")
                print_rights(new.get("rights", {}))
            self._report_installation(source, each, old, new, changes)
        if unstarted:
            print("\nThe old version does not start these, so they were not compared:")
            print(*(f"  {each[:160]}" for each in unstarted), sep="\n", flush=True)

    def _report_installation(self, source, installation, old, new, changes):
        rights = defaultdict(list)
        for figure, label, right in sorted(changes, key=lambda each: (each[2] != "connect", each)):
            if not self.intended.excuses(figure, {"file": source, "client": label.partition(" ")[0]}):
                rights[figure, label].append(right)
        self.counts.update(worse=bool(rights), intended=bool(changes and not rights))
        if not rights:
            return
        print(f"\nWORSE: {installation['name']}: {shlex.join(installation['command'])}")
        for (figure, label), each in list(rights.items())[:MAX_SHOWN]:
            if figure == "start":
                print("  start: it no longer starts:", *new["notes"])
            elif figure == "calls":
                print(f"  calls: {old['calls']} -> {new['calls']} calls to the login service")
            else:
                print(f"  {figure}: {label}: {shorten(each)}")
        if len(rights) > MAX_SHOWN:
            print(f"  and {len(rights) - MAX_SHOWN} more clients")
        print(f"  {self.replay} FILE={shlex.quote(source)}", flush=True)
