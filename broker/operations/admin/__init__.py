"""The HTTP listener for operators: health checks, metrics, the admin API and the dashboard.

The broker imports this package only for `http.listen`, `http.socket`, a store or a cluster.
See docs/operations/monitoring.md.
"""
