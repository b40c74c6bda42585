"""Handlers, logins and requests, for applications that embed a broker or connect to one.

`Application` collects the decorated functions. A `Runner` feeds each handler from a queue, through
`Broker.queues` or `RemoteQueues`.
"""
