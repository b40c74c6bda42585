"""The rules for every connection that this program makes to another one.

    tls      which servers are trusted
    sockets  trying the addresses of a name in turn, blocking or in an event loop
    http     a blocking HTTP connection that follows both
    health   the delays between attempts, and what the operator is told while a service fails

`mqtt` and `websocket` are small clients that follow these rules.

A library that opens its own sockets takes its TLS context and its `Health` from here.
"""
