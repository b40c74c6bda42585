"""Decides what each column of a sheet of users means, and whether an import may ignore it.

Ignoring a column must not admit a disabled device, drop a restriction or replace a password. So a column
that may disable a device passes only with values that are known to be harmless. A heading in an unknown
language is judged by its cells. The operator settles any doubt with `--column` or `--ignore-column`.
"""

from __future__ import annotations

import re
import shlex
import unicodedata
from collections.abc import Collection, Mapping, Sequence

from broker.auth.acl.file import ACCESS_WORDS
from broker.errors import ConfigError
from broker.runtime.diagnostics import quote

NAME = "name"
PASSWORD = "password"
ENABLED = "enabled"
DISABLED = "disabled"
IGNORED = "ignored"  # by the operator
UNKNOWN = "unknown"
USED_ROLES = (PASSWORD, *ACCESS_WORDS)
STATED_ROLES = (*USED_ROLES, ENABLED, DISABLED)

# Of these two lists, the first heading that a file has counts.
NAME_HEADINGS = (
    "username",
    "user",
    "login",
    "deviceid",
    "device",
    "name",
    "userid",
    "mqttusername",
    "mqttuser",
)
PASSWORD_HEADINGS = ("password", "mqttpassword", "passwd", "pwd", "pass")
RULE_HEADINGS = {each: each for each in ACCESS_WORDS} | {"publish": "write", "subscribe": "read"}

# These are searched in the words of a heading.
LIKE_DENY = re.compile(r"den(y|ied)|forbid|(blocked|excluded) ?topic|no ?access|\b(verbot|interdit)")
LIKE_PASSWORD = re.compile(
    r"passw|\b(pass(e|code|phrase)?|pwd?|secret|hash|credentials?|kennwort|contrasena|senha|wachtwoord)\b"
)
LIKE_GRANT = re.compile(r"\b(pub(lish)?|sub(scribe)?|read|write|readwrite|acl|permissions?)\b")
LIKE_DISABLED = re.compile(
    r"block|exclu|except|notallow|disallow|prohibit|restrict|banned|disab|gesperrt|\b((in|des?|dis)a[ckt]ti[vfe]"
    r"|locked|revok|suspend|retired|deleted|removed|decommission|expir|stolen|bloq)"
)
LIKE_ENABLED = re.compile(
    r"\b(is)?(enabl|a[ckt]tie?[vf][aeo]?\b|activated|aktiviert|allowed|valid\b|statu[st]|state\b|etat|estado)"
)
NEGATION = re.compile(r"\b(not|no|non|nicht)\b")

TRUE_WORDS = frozenset(
    re.findall(
        r"\w+",
        "true yes wahr ja vrai oui verdadero si vero verdadeiro sim "
        "waar sant sand sann tosi prawda tak pravda igaz истина да",
    )
)
FALSE_WORDS = frozenset(
    re.findall(
        r"\w+",
        "false no falsch nein faux non falso nao onwaar nee "
        "falskt falsk usann nej epatosi fałsz nie nepravda hamis ложь нет",
    )
)
TRUTH_WORDS = TRUE_WORDS | FALSE_WORDS
TICKS = frozenset("1xy✓✔")
PLACEHOLDERS = frozenset(("0", "-", "n/a", "na", "null", "none"))
HARMLESS_CELLS = {
    ENABLED: TRUE_WORDS | TICKS | {"on", "ok", "online", "enabled", "active", "aktiv", "actif", "activo"},
    DISABLED: FALSE_WORDS | PLACEHOLDERS | {"", "n", "never"},
}
WILDCARD = re.compile(r"/[#+*](/|$|[,;\s])|^[+*]/")


def fold(text: str) -> str:
    """Return a text in lower case, without accents."""
    letters = unicodedata.normalize("NFKD", text.casefold())
    return (
        letters if letters.isascii() else "".join(each for each in letters if not unicodedata.combining(each))
    )


def simplify(heading: str) -> str:
    return re.sub(r"[-_\s\"\u200b\ufeff]", "", unicodedata.normalize("NFC", heading)).casefold()


def find_roles(titles: Sequence[str], names: Sequence[str], stated: Mapping[str, str]) -> list[str]:
    """Return the role of each column. *stated* has the operator's, by heading. Raise ConfigError."""
    headings = [simplify(each) for each in titles]
    if absent := [each for each in stated if simplify(each) not in headings]:
        raise ConfigError(f"has no column {quote(absent[0])}")
    known = RULE_HEADINGS | {simplify(title): role for title, role in stated.items()}
    known[next(each for each in names if each in headings)] = NAME
    passwords = [each for each in PASSWORD_HEADINGS if each in headings and each not in known]
    if passwords and PASSWORD not in known.values():
        known[passwords[0]] = PASSWORD
    roles = [known.get(simplify(title)) or _guess_role(_words(title)) for title in titles]
    for role in (NAME, PASSWORD):
        if roles.count(role) > 1:
            raise ConfigError(f"has two columns {quote(headings[roles.index(role)])}")
    return roles


def _words(title: str) -> str:
    return " ".join(re.findall(r"[^\W\d_]+", fold(re.sub(r"(?<=[a-z])(?=[A-Z])", " ", title))))


def _guess_role(words: str) -> str:
    if LIKE_DENY.search(words):
        return UNKNOWN
    if LIKE_DISABLED.search(words) or "superuser" in words:  # an import cannot make one
        return ENABLED if NEGATION.search(words) else DISABLED
    if LIKE_ENABLED.search(words):
        return DISABLED if NEGATION.search(words) else ENABLED
    return UNKNOWN


def check_harmless(title: str, role: str, cell: str) -> None:
    """Raise ConfigError if a cell may be meant to disable or restrict its user."""
    if role in HARMLESS_CELLS and fold(cell) not in HARMLESS_CELLS[role]:
        effect = "would not keep the user out" if role == ENABLED else "would restrict nothing"
        raise ConfigError(
            f"{quote(cell) if cell else 'the empty cell'} in the column {quote(title)} {effect}; remove the "
            f"row, write {'yes' if role == ENABLED else 'no'}, or use --ignore-column {_as_argument(title)}"
        )


def describe_doubt(
    title: str, cells: Collection[str], has_passwords: bool, first_levels: Collection[str]
) -> str:
    """Return why an unknown column with these filled cells cannot be ignored, or "" if it can.

    *first_levels* are those of the topics in the import's rules.
    """
    words = _words(title)
    if LIKE_DENY.search(words):
        doubt, roles = "would deny nothing", ["deny"]
    elif not cells:
        return ""
    elif LIKE_PASSWORD.search(words) and not has_passwords:
        if "hash" in words:
            return (
                "has hashes, which an import cannot use; add those of mosquitto to the password file as "
                f"NAME:HASH, or make new passwords with --generate and --ignore-column {_as_argument(title)}"
            )
        doubt, roles = "may have the passwords", [PASSWORD]
    elif _are_answers({fold(each) for each in cells}):
        doubt, roles = "says yes or no, and may disable users", [ENABLED, DISABLED]
    elif LIKE_GRANT.search(words) or any(_is_topic(each, first_levels) for each in cells):
        doubt, roles = "may have rules", list(ACCESS_WORDS)
    else:
        return ""
    others = f" (or {', '.join(roles[1:])})" if roles[1:] else ""
    heading = _as_argument(title)
    return f"{doubt}; use --column {heading}={roles[0]}{others}, or --ignore-column {heading}"


def _is_topic(cell: str, first_levels: Collection[str]) -> bool:
    first_level, slash, _ = cell.partition("/")
    return bool(WILDCARD.search(cell) or (slash and first_level in first_levels))


def _are_answers(cells: set[str]) -> bool:
    """Return True if a column has nothing but yes and no, or has both among other values."""
    return cells <= TRUTH_WORDS or cells == {"0", "1"} or bool(cells & TRUE_WORDS and cells & FALSE_WORDS)


def _as_argument(title: str) -> str:
    return shlex.quote(" ".join(title.split())) if "".join(title.split()).isprintable() else "HEADING"
