"""Keep Java's optimizing compiler away from the code that a single run does not use for long.

That is the code that Spark generates for each query, and the libraries that plan, compile and send queries.
The running JVM gets the directives as a diagnostic command, like that of `jcmd`. As an option, a file that
the JVM cannot find or parse would keep the JVM from starting.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from py4j.protocol import Py4JError
from pyspark import SparkContext

DIRECTIVES = Path(__file__).with_suffix(".json")


def add_directives() -> None:
    """If the JVM refuses the directives, the run only takes more CPU time."""
    quote = "'" if '"' in str(DIRECTIVES) else '"'
    with suppress(Py4JError):
        run_diagnostic_command("compilerDirectivesAdd", f"{quote}{DIRECTIVES}{quote}")


def run_diagnostic_command(name: str, *arguments: str) -> str:
    """Return the output of a command of the running JVM. Raise Py4JError."""
    gateway: Any = SparkContext._gateway
    java = gateway.jvm.java

    def array(kind: Any, *items: object) -> Any:
        result = gateway.new_array(kind, len(items))
        for index, item in enumerate(items):
            result[index] = item
        return result

    parameters = (
        gateway.jvm.javax.management.ObjectName("com.sun.management:type=DiagnosticCommand"),
        name,
        array(java.lang.Object, *([array(java.lang.String, *arguments)] if arguments else [])),
        array(java.lang.String, *(["[Ljava.lang.String;"] if arguments else [])),
    )
    # py4j cannot call the server's own class, which is private to Java, so this goes through the interface.
    methods = java.lang.Class.forName("javax.management.MBeanServer").getMethods()
    invoke = next(method for method in methods if method.getName() == "invoke")
    server = java.lang.management.ManagementFactory.getPlatformMBeanServer()
    return str(invoke.invoke(server, array(java.lang.Object, *parameters)))
