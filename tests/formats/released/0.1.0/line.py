import numpy as np


class Line:
    def init(self, rng, batch):
        return {"w": np.zeros(batch.x.shape[1])}

    def loss_and_grad(self, params, batch):
        error = batch.x @ params["w"] - batch.y
        return np.mean(error**2) / 2, {"w": batch.x.T @ error / len(error)}

    def predict(self, params, batch):
        return batch.x @ params["w"]
