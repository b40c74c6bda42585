"""The queues of handlers: their names, their lanes, and what their workers report. `app/` is the worker."""
