"""Translate a mosquitto.conf into a settings file.

Each line that is not translated is reported on standard error. If leaving one
out could grant more access, or the file is invalid, the exit status is 1 and
the resulting configuration admits nobody. The output includes bridge passwords.
The broker imports the data of mosquitto.db when it first starts.

examples:
  pybroker import-mosquitto /etc/mosquitto/mosquitto.conf --output broker.toml
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from broker.config.paths import resolve_path


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", type=resolve_path, help="mosquitto's main configuration file")
    parser.add_argument(
        "-o",
        "--output",
        metavar="NEW_FILE",
        type=Path,
        help="write a new file that only its owner can read, instead of printing the settings",
    )
    parser.add_argument(
        "--directory",
        metavar="DIR",
        type=resolve_path,
        help="mosquitto's working directory, for relative paths (default: the folder of FILE)",
    )


def run(args: argparse.Namespace) -> int:
    from broker.operations.installation.files import SECRET_MODE, NewFiles  # the daemon needs neither
    from broker.operations.mosquitto.translate import translate_file

    text, report = translate_file(args.file, os.path.abspath(args.directory or os.path.dirname(args.file)))
    if args.output is None:
        print(text, end="")
    else:
        with NewFiles(args.output.parent) as files:
            files.check_free([args.output.name], "choose another name")
            files.write(args.output.name, text.encode(), SECRET_MODE)
    for line in report.lines():
        print(line, file=sys.stderr)
    if report.has_errors:
        result = args.output or "the printed configuration"
        print(f"pybroker: because of these errors, {result} admits nobody", file=sys.stderr)
    return int(report.has_errors)
