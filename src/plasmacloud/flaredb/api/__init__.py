"""The HTTP API: Prometheus' own, the ways in of InfluxDB and OpenTelemetry, SQL, and export."""
