"""Write losses and validation scores for TensorBoard. This needs `pip install tensorboardX`.

Afterwards, run `tensorboard --logdir tensorboard`.
"""

from tensorboardX import SummaryWriter

import paramserver as ps


def log(update):
    """Write what is new since the last update."""
    for point in update.points:
        writer.add_scalar("loss/training", point.loss, point.step)
    for validation in update.validations:
        for name, value in validation.scores.items():
            writer.add_scalar(f"{name}/validation", value, validation.step)


if __name__ == "__main__":
    with SummaryWriter("tensorboard/first") as writer:
        result = ps.train("mlp", "builtin:linear", validation="builtin:linear/test", epochs=3, progress=log)
    print(result)
