"""The kinds of destination that a forward can have, and the settings of each."""

from typing import NamedTuple


class DestinationKind(NamedTuple):
    noun: str
    schemes: tuple[str, ...]
    implementation: str  # a subclass of Destination, whose module is imported only when it is needed
    settings: tuple[str, ...]  # a setting that no kind lists applies to all
    format: str = "json"  # the value of that setting, which tells apart the kinds of one scheme


MYSQL_SCHEMES = ("mysql", "mariadb", "mysql+pymysql", "mariadb+pymysql")
KINDS = (
    DestinationKind(
        noun="a database",
        schemes=("postgresql", "postgres", "postgresql+psycopg", *MYSQL_SCHEMES, "sqlite"),
        implementation="broker.forwards.table:Table",
        # `concurrency` has no effect here, but existing settings may have it.
        settings=("table", "columns", "types", "unfit", "missing", "time_zone", "concurrency"),
    ),
    DestinationKind(
        noun="a webhook",
        schemes=("https", "http"),
        implementation="broker.forwards.webhook:Webhook",
        settings=("body", "missing", "on_302", "headers", "ca", "concurrency"),
    ),
    DestinationKind(
        noun='InfluxDB (an HTTP URL with format = "influx")',
        schemes=("https", "http"),
        format="influx",
        implementation="broker.forwards.influx:Influx",
        settings=(
            *("format", "measurement", "tags", "fields", "time", "types", "unfit", "missing", "time_zone"),
            *("headers", "ca", "concurrency"),
        ),
    ),
    DestinationKind(
        noun="Kafka",
        schemes=("kafka",),
        implementation="broker.forwards.kafka:Kafka",
        settings=("options", "ca"),
    ),
)
DESTINATIONS = "a postgresql://, mysql://, mariadb://, sqlite:///, kafka://, https:// or http:// URL"


def find_kinds(url: str) -> list[DestinationKind]:
    scheme = url.partition("://")[0].lower()
    return [kind for kind in KINDS if scheme in kind.schemes]
