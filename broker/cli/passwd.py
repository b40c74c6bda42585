"""Add, change or remove a user in a password file.

The password is read from a prompt, or from standard input if that is not a
terminal. The file is created if necessary. A running broker applies the change
at `pybroker ctl reload` or SIGHUP. `pybroker ctl user` does both in one step.

examples:
  pybroker passwd passwords ann
  pybroker passwd --delete passwords ann
"""

from __future__ import annotations

import argparse
import codecs
import getpass
import os
import re
import sys

from broker.auth.hashes import DEFAULT_ITERATIONS, hash_argon2, hash_pbkdf2
from broker.auth.password_file import BLANKS, MAX_PASSWORD_BYTES, check_password, check_user_name, update_user
from broker.auth.removal_comments import read_decisions
from broker.errors import BrokerError, ConfigError
from broker.runtime.text_files import read_lines


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", help="the file named by auth.password_file")
    parser.add_argument("user", metavar="USER", help="the user name")
    parser.add_argument("password", nargs="*", help=argparse.SUPPRESS)  # argparse's error would print it
    add = parser.add_mutually_exclusive_group().add_argument
    add("-D", "--delete", action="store_true", help="remove the user")
    add("--argon2", action="store_true", help="use Argon2id instead of PBKDF2; needs the extra `auth`")
    add(
        "--iterations",
        metavar="N",
        type=int,
        default=DEFAULT_ITERATIONS,
        help="cost of the PBKDF2 hash (default: %(default)s)",
    )


def run(args: argparse.Namespace) -> int:
    if args.password:
        raise ConfigError("give the password at the prompt or on standard input; arguments are not private")
    check_user_name(args.user)
    _check_is_password_file(args.file, args.user)
    encoded_hash = None if args.delete else _hash(read_password(), args)
    try:
        existed = update_user(args.file, args.user, encoded_hash)
    except OSError as error:
        raise BrokerError(f"cannot write {args.file}: {error.strerror}") from None
    action = "removed" if args.delete else "changed the password of" if existed else "added"
    print(f"{args.file}: {action} {args.user}")
    decision = read_decisions(read_lines(args.file))[0].get(args.user)
    if decision and decision.is_removed and not args.delete:
        print(
            f"warning: {args.user} was removed, and stays banned until `pybroker ctl unban --user`",
            file=sys.stderr,
        )
    print("a running broker applies this at `pybroker ctl reload` or SIGHUP", file=sys.stderr)
    return 0


def _check_is_password_file(path: str, user_name: str) -> None:
    """Refuse a file that has neither a hash nor a line of this user. A damaged one can still be repaired."""
    if not os.path.isfile(path):
        return
    entry = re.compile(rf"[^:]+:\s*\$[^:]*|{re.escape(user_name)}\s*(:[^:]*)?")
    stripped = (line.strip(BLANKS).strip() for line in read_lines(path).items)
    lines = [line for line in stripped if line[:1] not in ("", "#")]
    if lines and not any(map(entry.fullmatch, lines)):
        raise ConfigError(f"{path} is not a password file: none of its lines has the form user:hash")


def _hash(password: bytes, args: argparse.Namespace) -> str:
    check_password(password)
    try:
        return hash_argon2(password) if args.argon2 else hash_pbkdf2(password, args.iterations)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def read_password() -> bytes:
    """Return a password from the terminal, or else the first line of standard input."""
    if not sys.stdin.isatty():
        line = sys.stdin.buffer.readline(2 * MAX_PASSWORD_BYTES)
        return line.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n")
    try:
        password = getpass.getpass("Password: ")
        if password != getpass.getpass("Repeat the password: "):
            raise ConfigError("the passwords do not match")
    except EOFError:
        return b""
    return password.encode(errors="surrogateescape")
