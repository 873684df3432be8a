"""The jobs, models and data that tests train."""
