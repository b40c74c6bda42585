"""Find the placeholders in an operator's query, and rewrite them as the driver's parameters."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Literal, NamedTuple

from broker.auth.sql.quoted import ComparedText, find_compared_texts
from broker.errors import ConfigError

Dialect = Literal["postgresql", "mysql", "sqlite"]

USER_NAME = "username"
ACCESS = "access"
CLIENT_ID = "clientid"
BY_POSITION = {"1": USER_NAME, "2": ACCESS}

_ESCAPED = r"'(?:[^'\\]|\\.|'')*+'"
_STANDARD = r"""'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/"""
# Quoted text and comments, which hold no placeholders.
_SKIPPED = {
    "postgresql": rf"\b[Ee]{_ESCAPED}|{_STANDARD}|(?<![\w$])(?P<tag>\$(?:[^\W\d]\w*)?\$).*?(?P=tag)",
    "mysql": rf"""{_ESCAPED}|"(?:[^"\\]|\\.)*+"|`[^`]*`|(?:--\s|#)[^\n]*|/\*.*?\*/""",
    "sqlite": rf"{_STANDARD}|`[^`]*`|\[[^]]*]",
}
_PLACEHOLDER = r"(?P<placeholder>\$\{[^}]*\}|(?<![\w$])\$\d+|\?\d*)"
WHOLE_PLACEHOLDER = re.compile(r"%[uc](?![a-zA-Z0-9])")  # unlike the topic `%cpu`
# In quoted text, the short forms count only by themselves, since a hash can begin with `$1$`.
_QUOTED = r"\$\{[\w.-]+\}|(?:^|(?<=^%))\$1(?=%?$)|^(?:\$2|\?|%[uca])$"
_EMQX_4_PLACEHOLDERS = {"%u": "${username}", "%c": "${clientid}", "%a": "${peerhost}"}
MYSQL_JSON_NAME = "(CONVERT(%s USING utf8mb4) COLLATE utf8mb4_bin)"  # in JSON, bytes equal no string
_MEMBER_OF = re.compile(r"\s*MEMBER\b", re.IGNORECASE)
_JSON_FUNCTION = re.compile(r"\bJSON_(?!SEARCH)\w+\s*$", re.IGNORECASE)  # JSON_SEARCH takes text
_SUBQUERY = re.compile(r"\s*(SELECT|WITH)\b", re.IGNORECASE)


class Query(NamedTuple):
    setting: str
    text: str  # as the driver takes it
    parameters: tuple[str, ...]  # the names of its values, in order


def parse_query(name: str, text: str, dialect: Dialect) -> Query:
    """Return the query in the setting *name* of `[auth.sql]`. Raise ConfigError."""
    setting = f"auth.sql.{name}"
    allowed = (USER_NAME, CLIENT_ID, ACCESS) if name == "acl_query" else (USER_NAME, CLIENT_ID)
    _refuse_quoted_placeholders(name, text, dialect, has_access=ACCESS in allowed)
    if dialect == "mysql":
        text = text.replace("%", "%%")
    tokens = re.compile(f"{_SKIPPED[dialect]}|{_PLACEHOLDER}", re.DOTALL)
    has_dollars = any((each["placeholder"] or "").startswith("$") for each in tokens.finditer(text))
    parameters: list[str] = []
    question_marks = 0

    def rewrite(token: re.Match[str]) -> str:
        nonlocal question_marks
        written = token["placeholder"]
        if not written or (written[0] == "?" and has_dollars and dialect == "postgresql"):  # a JSON operator
            return token[0]
        question_marks += written == "?"
        parameter = written[2:-1] if "{" in written else BY_POSITION.get(written[1:] or str(question_marks))
        if parameter is None or parameter not in allowed:
            shown = f"? number {question_marks}" if written == "?" else written
            if parameter == "peerhost":
                shown += " (EMQX 4's %a), since a query does not know the client's address"
            names = ", ".join(f"${{{each}}}" for each in allowed)
            raise ConfigError(f"{setting} has the unknown placeholder {shown}; it can use {names}")
        if dialect != "postgresql" or parameter not in parameters:
            parameters.append(parameter)
        if dialect == "postgresql":
            return f"${parameters.index(parameter) + 1}"
        if dialect == "mysql" and parameter == ACCESS:
            return "%s"
        if dialect == "mysql":  # as ordinary text, `ANN ` would equal `ann`
            return MYSQL_JSON_NAME if _becomes_json(token) else "CAST(%s AS BINARY)"
        return "?"

    text = tokens.sub(rewrite, text)
    if name == "user_query" and USER_NAME not in parameters:
        raise ConfigError(
            f"{setting} must look up the user name; write $1, ? or ${{username}} without quotes"
        )
    return Query(setting, text, tuple(parameters))


def _becomes_json(placeholder: re.Match[str]) -> bool:
    """Return True if the value, or an expression around it, goes into a JSON function or MEMBER OF."""
    text = re.sub(_SKIPPED["mysql"], lambda found: " " * len(found[0]), placeholder.string, flags=re.DOTALL)
    start, end = placeholder.span()
    while not _MEMBER_OF.match(text, end):
        start = _find_parenthesis(text, range(start - 1, -1, -1), "(", ")")
        end = _find_parenthesis(text, range(end, len(text)), ")", "(") + 1
        if start < 0 or not end or _SUBQUERY.match(text, start + 1):
            return False
        if _JSON_FUNCTION.search(text, 0, start):
            return True
    return True


def _find_parenthesis(text: str, positions: range, wanted: str, opposite: str) -> int:
    """Return the first of the *positions* with an unmatched *wanted*, or -1."""
    depth = 0
    for position in positions:
        depth += (text[position] == opposite) - (text[position] == wanted)
        if depth < 0:
            return position
    return -1


def _refuse_quoted_placeholders(name: str, text: str, dialect: Dialect, has_access: bool) -> None:
    """Raise ConfigError with the query as it was meant."""
    found = [
        each
        for each in find_compared_texts(text, _SKIPPED[dialect])
        if len(_split(each)) > 1 and (has_access or each.token[0][1:-1] != "$2")  # bcrypt's hashes begin so
    ]
    if not found:
        return
    setting = f"auth.sql.{name}"
    # Without the quotes, the database would put a ClientID such as `+` into a topic, as a wildcard.
    if name == "acl_query" and (doubtful := [each for each in found if not each.is_certain]):
        raise ConfigError(
            f"{setting} has a placeholder in the quoted text {doubtful[0].token[0]}. If the query compares "
            "that text, write the placeholder without quotes. If the text is a topic or a part of one, "
            f"keep the quotes and split the placeholder: `{_rewrite(text, doubtful[:1], dialect, _disguise)}`"
        )
    corrected = _rewrite(text, found, dialect, _unquote)
    alternative = f"If you mean the text itself, write `{_rewrite(text, found, dialect, _disguise)}`"
    try:
        parse_query(name, corrected, dialect)  # an unknown placeholder needs other advice
    except ConfigError as error:
        raise ConfigError(f"{error}. {alternative}") from None
    raise ConfigError(
        f"{setting} has a placeholder in quotes, which the database would compare as plain text; "
        f"write it without quotes: `{corrected}`. {alternative}"
    )


def _split(text: ComparedText) -> list[str]:
    """Return the content of a quoted text, with its placeholders at the odd positions."""
    written = text.token[0]
    is_name = text.is_certain and not text.is_pattern  # as in `name = 'user:%u'`
    pattern = f"({_QUOTED}|{WHOLE_PLACEHOLDER.pattern})" if is_name else f"({_QUOTED})"
    return re.split(pattern, written[:-1].partition(written[-1])[2])


def _unquote(pieces: list[str], quoted: str) -> list[str]:
    return [
        _EMQX_4_PLACEHOLDERS.get(piece, piece) if index % 2 else quoted.format(piece)
        for index, piece in enumerate(pieces)
        if piece
    ]


def _disguise(pieces: list[str], quoted: str) -> list[str]:
    """Return terms that give the same text, but are cut after the first character of each placeholder."""
    if pieces[1] == "?":
        return ["trim(' ?')"]
    parts = [pieces[0]]
    for placeholder, rest in zip(pieces[1::2], pieces[2::2], strict=True):
        parts[-1] += placeholder[0]
        parts.append(placeholder[1:] + rest)
    return [quoted.format(part) for part in parts]


def _rewrite(
    query: str, texts: list[ComparedText], dialect: Dialect, make_terms: Callable[[list[str], str], list[str]]
) -> str:
    """Replace each text with a concatenation. *make_terms* gets its pieces, and a format that quotes one."""
    for text in reversed(texts):
        token = text.token
        quote = token[0][-1]
        prefix = token[0].partition(quote)[0]
        terms = make_terms(_split(text), f"{prefix}{quote}{{}}{quote}")
        joined = f"concat({', '.join(terms)})" if dialect == "mysql" else f"({' || '.join(terms)})"
        query = query[: token.start()] + (joined if len(terms) > 1 else terms[0]) + query[token.end() :]
    return query
