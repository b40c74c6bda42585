"""Reads ACL files."""

from __future__ import annotations

import codecs
import re

from broker.acl.rules import Rule
from broker.diagnostics import quote
from broker.errors import ConfigError, TopicFilterInvalid
from broker.topic.name import check_topic_filter

MAX_FILE_BYTES = 16 * 1024 * 1024
ACCESS_WORDS = ("read", "write", "readwrite", "deny")
BLANKS = " \t\r\v\f"  # other white space can be part of a name or a topic
SEPARATOR = re.compile(r"[ \t]+")
NOT_TEXT = re.compile("[\0\udc80-\udcff]")
TRAILING_COMMENT = re.compile(r"[ \t]#")


def read_rules(path: str) -> list[Rule]:
    """Return the rules in a file. Raise ConfigError, naming the file and the line."""
    rules = []
    user_name = None
    text = _read_text(path)
    line_end = "\n" if "\n" in text else "\r"  # as in mosquitto, a stray CR does not end a comment
    for number, raw_line in enumerate(text.split(line_end), 1):
        line = raw_line.removeprefix("\ufeff").strip(BLANKS)  # joined files have a BOM in the middle
        if not line or line.startswith("#"):
            continue
        try:
            keyword, rest = _split_keyword(line)
            if keyword == "user":
                user_name = rest
            elif keyword == "topic":
                rules.append(Rule(number, False, user_name, *_split_access(rest)))
            else:
                rules.append(Rule(number, True, None, *_split_access(rest)))
        except ValueError as error:
            raise ConfigError(f"{path}, line {number}: {error}") from None
    return rules


def _read_text(path: str) -> str:
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"cannot read the ACL file {path}: {error.strerror}") from None
    if len(data) > MAX_FILE_BYTES:
        raise ConfigError(f"the ACL file {path} is larger than {MAX_FILE_BYTES >> 20} MiB")
    if not data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode(errors="surrogateescape")  # comments may be in any encoding
    try:
        return data.decode("utf-16")
    except UnicodeDecodeError:
        raise ConfigError(f"the ACL file {path} is not valid UTF-16; save it as UTF-8") from None


def _split_keyword(line: str) -> tuple[str, str]:
    if NOT_TEXT.search(line):
        raise ValueError("the line is not UTF-8 text; save the file as UTF-8")
    keyword, *rest = SEPARATOR.split(line, 1)
    if keyword not in ("user", "topic", "pattern"):
        shown = keyword.partition(":")[0]  # never show a hash if this is the password file
        raise ValueError(f"expected user, topic or pattern, got {quote(shown)}")
    if not rest:
        raise ValueError(f"expected a {'name' if keyword == 'user' else 'topic'} after {quote(keyword)}")
    return keyword, rest[0]


def _split_access(text: str) -> tuple[str, str]:
    """Return the access word and the filter."""
    *words, topic_filter = SEPARATOR.split(text, 1)
    access = words[0] if words else "readwrite"
    if access not in ACCESS_WORDS:
        raise ValueError(
            f"expected read, write, readwrite or deny, got {quote(access)}; "
            "a topic with spaces needs one of these words, and a comment needs its own line"
        )
    try:
        check_topic_filter(topic_filter.replace("$", "_", 1))  # `$share/#` is an ordinary filter here
    except TopicFilterInvalid as error:
        cause = "a comment needs its own line" if TRAILING_COMMENT.search(topic_filter) else error
        raise ValueError(f"invalid topic {quote(topic_filter)}: {cause}") from None
    return access, topic_filter
