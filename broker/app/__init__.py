"""Handlers, logins and requests, for applications that embed a broker or connect to one.

A `Router` collects the decorated functions. A `Runner` feeds each handler from a `WorkerLink`.
"""
