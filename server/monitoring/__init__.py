"""What `serve --metrics` offers over plain HTTP: metrics for Prometheus, and a health check."""
