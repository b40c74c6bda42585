"""Find the placeholders in an operator's query, and rewrite them as the driver's parameters."""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

from broker.auth.sql.quoted import find_compared_texts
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
# In quoted text, the short forms count only by themselves, since a hash can begin with `$1$`.
_QUOTED_PLACEHOLDER = re.compile(r"(\$\{\w+\}|(?:^|(?<=^%))\$1(?=%?$)|^(?:\$2|\?|%[uca])$)")
_EMQX_4_PLACEHOLDERS = {"%u": "${username}", "%c": "${clientid}", "%a": "${peerhost}"}


class Query(NamedTuple):
    setting: str
    text: str  # as the driver takes it
    parameters: tuple[str, ...]  # the names of its values, in order


def parse_query(name: str, text: str, dialect: Dialect) -> Query:
    """Return the query in the setting *name* of `[auth.sql]`. Raise ConfigError."""
    setting = f"auth.sql.{name}"
    allowed = (USER_NAME, CLIENT_ID, ACCESS) if name == "acl_query" else (USER_NAME, CLIENT_ID)
    if (corrected := _unquote_placeholders(text, dialect, has_access=ACCESS in allowed)) != text:
        parse_query(name, corrected, dialect)  # an unknown placeholder needs other advice
        raise ConfigError(
            f"{setting} has a placeholder in quotes, which the database would compare as plain text; "
            f"write it without quotes: `{corrected}`"
        )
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
        if dialect == "mysql":  # as text, `ANN ` would equal `ann`
            return "%s" if parameter == ACCESS else "CAST(%s AS BINARY)"
        return "?"

    text = tokens.sub(rewrite, text)
    if name == "user_query" and USER_NAME not in parameters:
        raise ConfigError(
            f"{setting} must look up the user name; write $1, ? or ${{username}} without quotes"
        )
    return Query(setting, text, tuple(parameters))


def _unquote_placeholders(text: str, dialect: Dialect, has_access: bool) -> str:
    """Return the query as it was meant."""
    for token in reversed(list(find_compared_texts(text, _SKIPPED[dialect]))):
        quote = token[0][-1]
        prefix, _, content = token[0][:-1].partition(quote)
        pieces = _QUOTED_PLACEHOLDER.split(content)
        if len(pieces) == 1 or (content == "$2" and not has_access):  # bcrypt's hashes begin with that
            continue
        terms = [
            _EMQX_4_PLACEHOLDERS.get(piece, piece) if index % 2 else f"{prefix}{quote}{piece}{quote}"
            for index, piece in enumerate(pieces)
            if piece
        ]
        joined = f"concat({', '.join(terms)})" if dialect == "mysql" else f"({' || '.join(terms)})"
        text = text[: token.start()] + (joined if len(terms) > 1 else terms[0]) + text[token.end() :]
    return text
