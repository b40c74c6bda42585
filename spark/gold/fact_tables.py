"""The columns of gold/facts, and of the summaries that it is made from."""

from __future__ import annotations

from spark.tables.base import Definition

_MOMENT = "struct<time:bigint,points:bigint,low:double,high:double,since:bigint,until:bigint>"
_SUMMARY = (
    "rule string, series string, field string, node string, topic string, points bigint, numbers bigint, "
    "timed bigint, by_device bigint, judged bigint, labels bigint, changes bigint, repeats bigint, "
    "min_number double, max_number double, min_arrival bigint, max_arrival bigint, min_time bigint, "
    "max_time bigint, min_text string, max_text string, tags array<string>, units array<string>, "
    "texts array<string>, hashes array<bigint>, first_hash bigint, last_hash bigint, "
    f"recent array<double>, newest {_MOMENT}, "
    "start struct<node:string,epoch:bigint,offset:bigint,arrival:bigint,number:double>, "
    f"oldest {_MOMENT}, stalled bigint"
)
_FACTS = (
    "rule string, topic string, first timestamp, last timestamp, points bigint, sensors bigint, "
    "named_by array<string>, clock string, unused_keys map<string,bigint>, unused_times array<string>, "
    "changed array<string>, by_position array<string>, unread_numbers array<string>, dropped_repeats bigint, "
    "assumed_resets bigint, ignored_readings bigint, unmatched_paths array<string>, fields array<string>, "
    "filters array<string>, findings string, "
    "misread array<struct<series:string,field:string,cause:string,reason:string>>"
)
FACT_TABLES = {
    "facts": Definition("gold/facts", _FACTS, ()),
    "field_days": Definition("gold/field_days", f"{_SUMMARY}, date date", ("date",)),
    "field_history": Definition("gold/field_history", _SUMMARY, ()),
    "misread": Definition(
        "gold/misread", "rule string, series string, field string, misread string, date date", ("date",)
    ),
}
