"""Translate a mosquitto.conf and print it as TOML.

Each line that is not translated is reported on standard error. If leaving one
out could grant more access, or the file is invalid, the exit status is 1 and
the printed configuration admits nobody. The output includes bridge passwords.
The broker imports the data of mosquitto.db when it first starts.

examples:
  pybroker import-mosquitto /etc/mosquitto/mosquitto.conf > broker.toml
"""

from __future__ import annotations

import argparse
import os
import sys

from broker.config.paths import resolve_path


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", type=resolve_path, help="mosquitto's main configuration file")
    parser.add_argument(
        "--directory",
        metavar="DIR",
        type=resolve_path,
        help="mosquitto's working directory, for relative paths (default: the folder of FILE)",
    )


def run(args: argparse.Namespace) -> int:
    from broker.operations.migration.mosquitto import translate_file  # the daemon does not need it

    text, report = translate_file(args.file, os.path.abspath(args.directory or os.path.dirname(args.file)))
    print(text, end="")
    for line in report.lines():
        print(line, file=sys.stderr)
    if report.has_errors:
        print("pybroker: because of these errors, the printed configuration admits nobody", file=sys.stderr)
    return int(report.has_errors)
