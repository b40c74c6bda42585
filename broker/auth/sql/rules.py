"""Turn the rows of `superuser_query` and `acl_query` into the rules of a login.

These are the same rules as those of other logins, so routing never asks the database.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from decimal import Decimal
from typing import Any

from broker.auth.sql.database import Fetch, Row, Rows
from broker.auth.sql.queries import ACCESS, CLIENT_ID, USER_NAME, WHOLE_PLACEHOLDER, Query
from broker.errors import MqttError, NotAuthorized
from broker.hook.restrictions import MAX_RULES, LoginRule, LoginRules, read_rules
from broker.topic.match import EVERY_TOPIC, common_filters
from broker.topic.name import check_topic_filter

RECEIVE, PUBLISH, SUBSCRIBE = 1, 2, 4  # mosquitto's access numbers
SOURCE = "auth.sql.acl_query"
EMQX_COLUMNS = ("permission", "action", "topic")
VERDICT_COLUMNS = ("allow", "allowed", "deny", "denied")
ACCESS_COLUMNS = ("access", "acc", "rw")
EMQX_4_TOPIC = "replace(replace(topic, '%u', '${username}'), '%c', '${clientid}') AS topic"
EMQX_4_QUERY = (
    "SELECT CASE allow WHEN 1 THEN 'allow' ELSE 'deny' END AS permission, "
    "CASE access WHEN 1 THEN 'subscribe' WHEN 2 THEN 'publish' WHEN 3 THEN 'all' END AS action, "
    f"{EMQX_4_TOPIC} FROM ..."
)
NAME_PLACEHOLDER = re.compile("%[uc]")
SHARE_PREFIX = re.compile(r"^\$share/(?:[^/]*/|(?=#))")


def _grant(readable: Iterable[str], writable: Iterable[str]) -> LoginRules:
    """The rules are sorted, so that another order of the rows is no change."""
    rules = (
        *(LoginRule(True, "read", each, False) for each in sorted(readable)),
        *(LoginRule(True, "write", each, False) for each in sorted(writable)),
    )
    return LoginRules(rules, True, hash(rules))


SUPERUSER = _grant([EVERY_TOPIC], [EVERY_TOPIC])


def to_text(value: Any) -> str:
    """Return a cell as text, and NULL as ""."""
    if isinstance(value, bytes | memoryview):
        return bytes(value).decode(errors="surrogateescape")
    return "" if value is None else str(value)


def is_true(value: Any) -> bool:
    if isinstance(value, int | float | Decimal):
        return value > 0
    return to_text(value).lower() in ("\x01", "1", "true")  # the first is MySQL's BIT


def first_cell(row: Row, preferred: str = "") -> Any:
    return row.get(preferred, next(iter(row.values()), None))


def fetch_rules(fetch: Fetch, queries: Mapping[str, Query], names: Mapping[str, str]) -> LoginRules | None:
    """Return None if the ACL file decides. Raise NotAuthorized for rules that cannot be enforced."""
    if query := queries.get("superuser_query"):
        rows = fetch(query, names)
        if rows and is_true(first_cell(rows[0])):
            return SUPERUSER
    query = queries.get("acl_query")
    if query is None:
        return None
    if ACCESS in query.parameters:
        receivable, writable, subscribable = (
            _read_filters(query, _fetch_topics(fetch, query, {**names, ACCESS: access}), names)
            for access in (RECEIVE, PUBLISH, SUBSCRIBE)
        )
        readable = _intersect_all(receivable, {SHARE_PREFIX.sub("", each) for each in subscribable} - {""})
        return _grant(readable, writable)
    rows = _fetch_topics(fetch, query, names)
    if rows and _has_emqx_rules(query, rows.columns):
        found = read_rules([_to_emqx_rule(row) for row in rows], SOURCE)
        assert found is not None
        return LoginRules(found.rules, True, hash(found))
    topic_filters = _read_filters(query, rows, names)
    return _grant(topic_filters, topic_filters)


def _fetch_topics(fetch: Fetch, query: Query, values: Mapping[str, str | int]) -> Rows:
    """Run `acl_query`. Raise NotAuthorized if it may have built a wider topic from a client's name."""
    rows = fetch(query, values)
    for name in (str(values[each]) for each in query.parameters):
        if {"+", "#"}.intersection(name.split("/")):
            raise NotAuthorized(f"the user name or the client ID is a wildcard ({SOURCE})")
        if name.startswith("$") and any(to_text(first_cell(row, "topic")).startswith(name) for row in rows):
            raise NotAuthorized(f"the user name or the client ID would begin a `$` topic ({SOURCE})")
    return rows


def _has_emqx_rules(query: Query, columns: Collection[str]) -> bool:
    return ACCESS not in query.parameters and all(name in columns for name in EMQX_COLUMNS)


def check_columns(query: Query, columns: Collection[str]) -> None:
    """Raise NotAuthorized if `acl_query` returns a restriction that the broker would overlook."""
    if _has_emqx_rules(query, columns):
        return
    if "permission" in columns or "action" in columns:
        raise NotAuthorized(f"{SOURCE} needs all of permission, action and topic, and then no access number")
    if len(columns) == 1:  # it is the topic, whatever its name
        return
    for name in VERDICT_COLUMNS:
        if name in columns:
            raise NotAuthorized(
                f"{SOURCE} returns the column {name}, but a denial would grant its topic; "
                f"return permission, action and topic in order, as for EMQX 4's table: `{EMQX_4_QUERY}`"
            )
    for name in ACCESS_COLUMNS:
        if name in columns and ACCESS not in query.parameters:
            raise NotAuthorized(
                f"{SOURCE} returns the column {name}, but each row would grant both reading and writing; "
                "if 1 means reading, 2 writing and 3 both, write `SELECT topic FROM ... WHERE (...) "
                f"AND {name} IN (3, CASE WHEN ${{access}} = 2 THEN 2 ELSE 1 END)`"
            )


def _to_emqx_rule(row: Row) -> dict[str, Any]:
    rule: dict[str, Any] = {name: to_text(row[name]) for name in EMQX_COLUMNS}
    rule |= {name: text for name in ("qos", "retain") if (text := to_text(row.get(name)))}
    if rule.get("qos", "").replace(" ", "") == "0,1,2":
        del rule["qos"]
    topic = rule["topic"]
    if rule["permission"] != "allow" and not topic.startswith("eq ") and WHOLE_PLACEHOLDER.search(topic):
        raise NotAuthorized(
            f"{SOURCE} returns a denial with %u or %c, which would match no topic; "
            f"return `{EMQX_4_TOPIC}` instead"
        )
    return rule


def _read_filters(query: Query, rows: Rows, names: Mapping[str, str]) -> set[str]:
    if len(rows) > MAX_RULES:
        raise NotAuthorized(f"{SOURCE} returned more than {MAX_RULES} rows; use wildcards")
    if rows:
        check_columns(query, rows.columns)
    values = {"%u": names[USER_NAME], "%c": names[CLIENT_ID]}
    unsafe = [name for name, value in values.items() if not value or re.search("[+#/]", value)]
    topic_filters = set()
    for row in rows:
        pattern = to_text(first_cell(row, "topic"))
        topic_filter = NAME_PLACEHOLDER.sub(lambda found: values[found[0]], pattern)
        # Otherwise `%c/#` would give every queue to a client that calls itself `$queue`.
        gains_dollar = topic_filter.startswith("$") and not pattern.startswith("$")
        if not (gains_dollar or any(name in pattern for name in unsafe)) and _is_valid(topic_filter):
            topic_filters.add(topic_filter)
    return topic_filters


def _is_valid(topic_filter: str) -> bool:
    try:
        check_topic_filter(topic_filter.replace("$", "_", 1))  # `$share/#` is an ordinary filter here
    except (MqttError, ValueError):
        return False
    return True


def _intersect_all(first: set[str], second: set[str]) -> set[str]:
    """Return filters for the topics that both sets match."""
    common = first & second
    others = list(second - common)
    for topic_filter in first - common:
        common.update(common_filters([topic_filter], others))
        if len(common) > MAX_RULES:
            raise NotAuthorized(f"{SOURCE} results in more than {MAX_RULES} filters; use wildcards")
    return common
