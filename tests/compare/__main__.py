"""Play the same generated sites and installations against two versions, and print where the new one is worse.

The exit status is 1 if anything is worse, and 2 if the comparison could not be made.
"""

import argparse
import fcntl
import shlex
import shutil
import sys
import time
from contextlib import closing
from itertools import islice
from pathlib import Path

from tests.compare import choices
from tests.compare.comparison import Comparison
from tests.compare.figures import compare_figures
from tests.compare.intended import Intended
from tests.compare.versions import CompareError, Lanes, Version
from tests.support.releases import ROOT

DEFAULT_SITES = 270
SITES_OF_ONE_CONSUMER = 100
MAX_UNPLAYED_SHARE = 0.05


def parse_arguments():
    parser = argparse.ArgumentParser("python -m tests.compare", description=__doc__)
    parser.add_argument("release", help="the last release's commit")
    parser.add_argument("--old", help="compare with this commit or folder instead")
    parser.add_argument("--new", help="a commit or a folder (default: the working tree)")
    parser.add_argument("--seed", default="1")
    parser.add_argument("--sites", type=int, help="how many to generate")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--consumer", help="play only the sites of these consumers, separated by commas")
    only.add_argument("--site", help="play this site, and print all its figures")
    only.add_argument("--file", help="start only what this page or example has, and print all rights")
    only.add_argument("--figures", action="store_true", help="compare only the figures of the Spark pipeline")
    parser.add_argument("--reduce", action="store_true", help="first make the site as plain as it can be")
    parser.add_argument("--intended", type=Path, default=Path(__file__).with_name("intended.toml"))
    parser.add_argument("--folder", type=Path, default=ROOT / "build/compare", help="for copies and logs")
    arguments = parser.parse_args()
    try:
        if arguments.reduce and arguments.site is None:
            raise ValueError("only a single site can be reduced; name it with SITE")
        arguments.site = None if arguments.site is None else choices.parse(arguments.site)
        arguments.consumers = arguments.consumer.split(",") if arguments.consumer else list(choices.CONSUMERS)
        for name in arguments.consumers:
            choices.check_choice("consumer", name)
        arguments.intended = Intended(arguments.intended)
    except (OSError, ValueError) as error:
        raise CompareError(error) from None
    return arguments


def run(comparison, arguments):
    if arguments.site:
        comparison.show_site(arguments.site, should_reduce=arguments.reduce)
    elif arguments.file:
        if arguments.file not in comparison.list_sources():
            raise CompareError(f"the old version has no page or example {arguments.file!r}")
        comparison.compare_access([arguments.file], shows_rights=True)
    elif arguments.figures:
        compare_figures(comparison)
    else:
        default = SITES_OF_ONE_CONSUMER if arguments.consumer else DEFAULT_SITES
        sites = choices.generate(arguments.seed, arguments.consumers)
        comparison.compare_sites(list(islice(sites, default if arguments.sites is None else arguments.sites)))
        if not arguments.consumer:
            comparison.compare_access(comparison.list_sources())
            if arguments.sites is None:
                compare_figures(comparison)


def summarize(counts, intended, seconds):
    """Print the totals, and return the exit status."""
    if intended.reasons:
        print("\nIntended differences:")
    for line, reason in intended.reasons.items():
        print(f"  {line}: {reason}{'' if line in intended.used else ' (not needed in this run)'}")
    print(
        f"\nSites: {counts['sites']:d}, installations: {counts['installations']:d}, "
        f"devices: {counts['devices']:d}, seconds: {seconds:.0f}. "
        f"Worse: {counts['worse']:d}, intended: {counts['intended']:d}, better: {counts['better']:d}, "
        f"failing in both: {counts['failing']:d}, not confirmed by a replay: {counts['unconfirmed']:d}."
    )
    if counts["unplayed"] > MAX_UNPLAYED_SHARE * (counts["sites"] + counts["installations"]):
        raise CompareError(f"{counts['unplayed']:d} runs of the old version broke off; see its errors.log")
    return int(counts["worse"] > 0)


def main():
    began = time.monotonic()
    arguments = parse_arguments()
    folder = arguments.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock, closing(Lanes(folder / "mount")) as lanes:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CompareError(f"another comparison is using {folder}") from None
        for name in ("old", "new"):
            shutil.rmtree(folder / name, ignore_errors=True)
        old = Version(arguments.old or arguments.release, folder / "old", folder / "results")
        new = Version(arguments.new or str(ROOT), folder / "new")
        versions = {"OLD": arguments.old, "NEW": arguments.new}
        words = [f"{name}={shlex.quote(value)}" for name, value in versions.items() if value]
        comparison = Comparison(lanes, old, new, arguments.intended, " ".join(["make compare", *words]))
        run(comparison, arguments)
    return summarize(comparison.counts, arguments.intended, time.monotonic() - began)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except CompareError as error:
        print(f"compare: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
