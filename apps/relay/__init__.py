"""The relay, which delivers the engine's events to PostgreSQL, Kafka, NATS, Parquet files or a webhook.

`runner.py` reads the events and retries after failures. Each destination is called a sink and has its own module.
"""
