"""The HTTP listener for operators: health checks, metrics, the admin API and the dashboard.

The broker imports this package only if `http.listen` is set. See docs/operations/monitoring.md.
"""
