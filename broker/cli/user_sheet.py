"""Reads a list of users from a CSV file as spreadsheets save it, and writes generated passwords as one."""

from __future__ import annotations

import contextlib
import csv
import io
import os
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from broker.auth.acl.file import ACCESS_WORDS, normalize_rule
from broker.auth.acl.report import check_syntax
from broker.auth.password_file import check_password, check_user_name
from broker.cli import sheet_columns as columns
from broker.cli.sheet_columns import fold, simplify
from broker.config.file import read_text
from broker.errors import ConfigError
from broker.runtime.diagnostics import quote

MAX_USERS = 50_000
MAX_TITLE_LINES = 30
MAX_NAMED_ROWS = 50
MIN_PASSWORD_CHARACTERS = 8  # a shorter one causes a warning
DELIMITERS = ",;\t|"
BLANKS = " \t\n\u00a0\u200b\ufeff"
WORKBOOK_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
# The forms of mosquitto, crypt, bcrypt, Argon2, passlib, Django, mosquitto-go-auth and LDAP.
PASSWORD_HASH = re.compile(
    r"(\$([1567y]|2[aby]|argon2\w*|pbkdf2[-\w]*|scrypt)\$|pbkdf2(_\w+)?\$|\{S?SHA\d*\}).{20,}", re.IGNORECASE
)
FORMULA = re.compile(r"=(\$?[A-Z]{1,3}\$?\d+|[A-Z.]+\(.*\))")
MASK = re.compile(r"([\W_])\1*")  # such as ******** or a dash
TOTAL = re.compile(r"(grand |sub)?totals?|sum", re.IGNORECASE)
ROUNDED_NUMBER = re.compile(r"\d([.,]\d+)?E\+\d+")
# Spreadsheets translate their errors, but keep the form: #N/A, #¡VALOR!, #DIV/0!, #NOM ?, ### and Err:502.
ERROR_NAME = re.compile(r"#[¡¿]?[^\W\d](?:[^\W\d]|[/. ])*+0?\s?[!?]?|##+")
ERROR_NUMBER = re.compile(r"[^\W\d]+\.?\s?:\s?5\d\d")
MONTH = (
    "(jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(t|tember)?|oct(ober)?"
    "|nov(ember)?|dec(ember)?)"
)
# What a spreadsheet would take for a formula, a date or a truth value, or would change as a number.
NOT_TEXT = re.compile(
    r"[-=+@'].*|true|false|(?![1-9]\d{0,10}$)[$€£¥(]?[.,]?\d[-\d.,/: %]*(e[-+]?\d+|[ap]m|[$€£¥)])?"
    rf"|{MONTH}[-/. ]?\d[-\d.,/ ]*|\d+[-/. ]?{MONTH}[-\d.,/ ]*",
    re.IGNORECASE,
)


class Row(NamedTuple):
    line_number: int
    password: str
    rules: list[str]


class UserSheet:
    """The rows of a file by user name. The constructor raises ConfigError, which names the bad rows."""

    def __init__(
        self, path: str, shared_rules: Sequence[str], name_column: str, roles: Mapping[str, str]
    ) -> None:
        """*roles* says what the operator has stated about columns, by heading."""
        self.path = path
        self.rows: dict[str, Row] = {}
        self._shared_rules = [normalize_rule(each) for each in shared_rules]
        for rule in self._shared_rules:
            check_syntax(rule)
        _refuse_workbook(path)
        lines = io.StringIO(read_text(path).rstrip("\x1a")).readlines()
        names = [each for each in columns.NAME_HEADINGS if each not in map(simplify, roles)]
        if name_column or not names:
            names = [simplify(name_column)]
        start, delimiter = self._find_headings(lines, names)
        try:
            self._roles = columns.find_roles(self._titles, names, roles)
        except ConfigError as error:
            raise ConfigError(f"{path} {error}") from None
        self.has_rules = bool(shared_rules) or any(each in ACCESS_WORDS for each in self._roles)
        self.ignored_columns = [
            title
            for title, role in zip(self._titles, self._roles, strict=True)
            if title and role in (columns.UNKNOWN, columns.IGNORED)
        ]
        self._unknown_cells: dict[int, set[str]] = {
            index: set() for index, role in enumerate(self._roles) if role == columns.UNKNOWN
        }
        faults = []
        for number, cells in self._records(lines, start, delimiter):
            try:
                self._add(number, cells)
            except ConfigError as error:
                faults.append((number, str(error)))
            if len(self.rows) + len(faults) > MAX_USERS:
                raise ConfigError(f"{path} has more than {MAX_USERS} rows; split it")
        self._check_unknown_columns()
        self.refuse(faults)
        if not self.rows:
            raise ConfigError(f"{path} has no rows below its headings")

    def refuse(self, faults: Sequence[tuple[int, str]]) -> None:
        """Raise ConfigError if there are any *faults*, which are line numbers with their causes."""
        lines = [f"  line {number}: {cause}" for number, cause in faults[:MAX_NAMED_ROWS]]
        if len(faults) > MAX_NAMED_ROWS:
            lines.append(f"  and {len(faults) - MAX_NAMED_ROWS} more")
        if lines:
            error = ConfigError(f"nothing was imported, because {self.path} has bad rows:")
            for line in lines:
                error.add_note(line)
            raise error

    def warn_about_passwords(self, user_names: Iterable[str]) -> Iterator[str]:
        """Yield warnings about the passwords of these users, which may stand for a missing value."""
        rows = sorted(self.rows[name] for name in user_names)
        counts = Counter(row.password for row in self.rows.values())
        short = [row for row in rows if len(row.password) < MIN_PASSWORD_CHARACTERS]
        shared = [row for row in rows if counts[row.password] > 1]
        for found, fault in (
            (short, f"has fewer than {MIN_PASSWORD_CHARACTERS} characters"),
            (shared, "also occurs in another row"),
        ):
            if found:
                numbers = ", ".join(str(row.line_number) for row in found[:MAX_NAMED_ROWS])
                more = f" and {len(found) - MAX_NAMED_ROWS} more" if len(found) > MAX_NAMED_ROWS else ""
                yield (
                    f"{self.path}, line{'s' * (len(found) > 1)} {numbers}{more}: the password {fault}; "
                    "if it stands for a missing value, correct it (after the import, with `ctl user passwd`)"
                )

    def _check_unknown_columns(self) -> None:
        filters = (rule.partition(" ")[2] for row in self.rows.values() for rule in row.rules)
        first_levels = {each.partition("/")[0] for each in filters}
        doubts = [
            f"the column {quote(self._titles[index])} of {self.path} {doubt}"
            for index, cells in self._unknown_cells.items()
            if (
                doubt := columns.describe_doubt(
                    self._titles[index], cells - {""}, columns.PASSWORD in self._roles, first_levels
                )
            )
        ]
        if doubts:
            error = ConfigError(f"nothing was imported, because {doubts[0]}")
            for doubt in doubts[1:MAX_NAMED_ROWS]:
                error.add_note(f"  and {doubt}")
            raise error

    def _find_headings(self, lines: list[str], names: Sequence[str]) -> tuple[int, str]:
        """Return the number of the line with the most known headings, and its delimiter."""
        known = {*names, *columns.PASSWORD_HEADINGS, *columns.RULE_HEADINGS}
        candidates = []
        for number, line in enumerate(lines[:MAX_TITLE_LINES], 1):
            for delimiter in DELIMITERS:
                titles = next(csv.reader([line[: csv.field_size_limit()]], delimiter=delimiter), [])
                headings = set(map(simplify, titles))
                if headings.intersection(names):
                    candidates.append((len(headings & known), -number, len(titles), delimiter, titles))
        if not candidates:
            raise ConfigError(
                f"{self.path} has no column {quote(names[0])}; save it as CSV with a row of headings, "
                "or choose the column of the user names with --name-column"
            )
        _, negative_number, _, delimiter, titles = max(candidates)
        self._is_spaced = all(each.startswith(" ") for each in titles[1:])  # typed as `a, b, c`
        self._headings = [simplify(each) for each in titles]
        self._titles = [each.strip(BLANKS) for each in titles]
        return -negative_number, delimiter

    def _records(self, lines: list[str], start: int, delimiter: str) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and the cells of each row, except empty ones and repeated headings."""
        reader = csv.reader(
            islice(lines, start, None), delimiter=delimiter, strict=True, skipinitialspace=self._is_spaced
        )
        number = start + 1
        try:
            for cells in reader:
                is_heading = all(simplify(a) == b for a, b in zip(cells, self._headings, strict=False))
                if "".join(cells).strip(BLANKS) and not (is_heading and len(cells) > 1):
                    yield number, cells
                number = start + reader.line_num + 1
        except csv.Error as error:
            self.refuse([(number, f"check its quotes ({error})")])

    def _add(self, number: int, cells: list[str]) -> None:
        if "".join(cells[len(self._headings) :]).strip(BLANKS):
            raise ConfigError("it has more cells than there are headings; quote a cell that has a delimiter")
        if any(self._headings[len(cells) :]):
            raise ConfigError("it has fewer cells than there are headings")
        pairs = list(zip(self._roles, cells, strict=False))
        for index, (role, cell) in enumerate(pairs):
            if role == columns.UNKNOWN:
                self._unknown_cells[index].add(cell.strip(BLANKS))
            columns.check_harmless(self._titles[index], role, cell.strip(BLANKS))
        values = dict(pairs)
        name = _read_name(values.get(columns.NAME, ""))
        if name in self.rows:
            raise ConfigError(f"{quote(name)} is also on line {self.rows[name].line_number}")
        rules = [*self._shared_rules, *(rule for pair in pairs for rule in _read_rules(*pair))]
        password = _read_password(values.get(columns.PASSWORD, ""))
        self.rows[name] = Row(number, password, [_insert_name(each, name) for each in rules])


def _refuse_workbook(path: str) -> None:
    if os.path.isfile(path):  # a pipe can be read only once
        with contextlib.suppress(OSError), open(path, "rb") as file:
            if file.read(4) in WORKBOOK_SIGNATURES:
                raise ConfigError(f"{path} is a workbook; save its sheet as CSV in UTF-8")


def _is_damaged(cell: str) -> bool:
    """Return True for what a spreadsheet shows in place of a value."""
    if ERROR_NAME.fullmatch(cell):
        return cell == cell.upper()
    return bool(ERROR_NUMBER.fullmatch(cell) or ROUNDED_NUMBER.fullmatch(cell))


def _is_placeholder(cell: str) -> bool:
    """A reference to an empty cell gives 0, and a condition without an alternative gives FALSE."""
    return (
        fold(cell) in columns.TRUTH_WORDS
        or fold(cell) in columns.PLACEHOLDERS
        or bool(re.fullmatch(r"0[.,]0+", cell))
    )


def _read_name(cell: str) -> str:
    name = cell.strip(BLANKS)
    if name.startswith("'") and NOT_TEXT.fullmatch(name[1:]):
        name = name[1:]
    elif formula := re.fullmatch(r'="([^"]*)"', name):
        name = formula[1]
    elif _is_damaged(name):
        raise ConfigError(
            f"the spreadsheet has turned the name into {quote(name)}; format the column as text"
        )
    elif TOTAL.fullmatch(name):
        raise ConfigError(f"{quote(name)} looks like a sum and not like a user; remove the row")
    check_user_name(name)
    return name


def _read_password(cell: str) -> str:
    if not cell.strip(BLANKS):
        return ""
    if cell != cell.strip(BLANKS):
        raise ConfigError("the password starts or ends with a space")
    if _is_damaged(cell) or _is_placeholder(cell):
        raise ConfigError(
            "the password is a spreadsheet's error, a placeholder or a rounded number; "
            "correct it, or empty the cell"
        )
    if MASK.fullmatch(cell):
        raise ConfigError("the password is masked; write the real one, or empty the cell")
    if FORMULA.fullmatch(cell):
        raise ConfigError("the password is a formula; save the values instead")
    if PASSWORD_HASH.fullmatch(cell):
        raise ConfigError(
            "the password is a hash, which would become the password itself; "
            "add NAME:HASH to the password file instead, and reload"
        )
    check_password(cell.encode())
    return cell


def _read_rules(heading: str, cell: str) -> list[str]:
    if heading not in ACCESS_WORDS:
        return []
    filters = [each.strip(BLANKS) for each in re.split(r"[\n;,]", cell)]
    for each in filters:
        is_answer = fold(each) in (*columns.TICKS, "n", "all", "any")
        if is_answer or _is_placeholder(each) or _is_damaged(each) or FORMULA.fullmatch(each):
            raise ConfigError(
                f"{quote(each)} would be taken as the name of a topic to {heading}; "
                "write a topic filter such as plant/#, or empty the cell"
            )
        check_syntax(f"{heading} {each}")
        _check_punctuation(each)
        first_level, slash, rest = each.partition("/")
        if slash and f" {first_level}/" in rest:  # a single topic may have spaces too
            raise ConfigError(f"{quote(each)} looks like several topics; separate them with commas")
    return [normalize_rule(f"{heading} {each}") for each in filters if each]


def _check_punctuation(topic_filter: str) -> None:
    """Refuse the separators and wildcards of other scripts, with which a `deny` would match nothing."""
    for each in re.findall(r"[^\w\x00-\x7f]", topic_filter):
        is_separator = unicodedata.name(each, "").endswith(("COMMA", "SEMICOLON"))
        if is_separator or unicodedata.normalize("NFKC", each) in ("/", "+", "#", "%", "*", "$"):
            raise ConfigError(
                f"{quote(each)} in {quote(topic_filter)} is taken literally; type it as an ASCII character"
            )


def _insert_name(rule: str, name: str) -> str:
    if "%c" in rule:
        raise ConfigError("%c works only in the patterns of `pybroker ctl rules --everyone`")
    if "%u" in rule and re.search(r"[/+#]|^\$", name):
        raise ConfigError(f"in place of %u, the name {quote(name)} would reach the topics of others")
    return rule.replace("%u", name)


def as_text_cell(name: str) -> str:
    return f"'{name}" if NOT_TEXT.fullmatch(name) else name


def encode_passwords(passwords: Mapping[str, str]) -> bytes:
    """Return a file that `UserSheet` and spreadsheets read back unchanged."""
    output = io.StringIO()
    plain = csv.writer(output, lineterminator="\n")
    quoted = csv.writer(output, lineterminator="\n", quoting=csv.QUOTE_ALL)  # some split at semicolons too
    plain.writerow(["username", "password"])
    for name, password in passwords.items():
        (quoted if ";" in name else plain).writerow([as_text_cell(name), password])
    text = output.getvalue()
    return text.encode("ascii" if text.isascii() else "utf-8-sig")  # Excel needs the mark to assume UTF-8
