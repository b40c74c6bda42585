"""Session state [MQTT5 4.1]: everything the broker keeps for a client ID between packets and connections.

Start with `session.py`. An outgoing message is a `Delivery` that waits in the queue (`queue.py`) and then in
the in-flight table (`inflight.py`). `flow_control.py`, `allowance.py` and `admission.py` handle full queues.
`record.py` writes sessions to the store, and `restore.py` reads them back. `survey.py` finds the
largest backlogs.

This package has no sockets and no clock of its own. `context.py` defines what it needs from the outside.
"""
