"""Record losses and validation scores as an MLflow run. This needs `pip install mlflow`.

Afterwards, run `mlflow ui`.
"""

import mlflow

import paramserver as ps


def log(update):
    """Record what is new since the last update."""
    for point in update.points:
        mlflow.log_metric("loss/training", point.loss, step=point.step)
    for validation in update.validations:
        for name, value in validation.scores.items():
            mlflow.log_metric(f"{name}/validation", value, step=validation.step)


if __name__ == "__main__":
    settings = {"validation": "builtin:linear/test", "epochs": 3}
    with mlflow.start_run():
        mlflow.log_params(settings)
        result = ps.train("mlp", "builtin:linear", progress=log, **settings)
    print(result)
