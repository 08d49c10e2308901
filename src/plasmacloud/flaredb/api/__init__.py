"""The HTTP API: the Prometheus API, InfluxDB and OpenTelemetry ingestion, SQL and export."""
