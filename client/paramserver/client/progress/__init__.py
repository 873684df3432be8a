"""Shows the progress of a job: on a terminal, in a notebook, or in TensorBoard and MLflow."""
