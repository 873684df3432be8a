import pytest

from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import load_model
from paramserver.wire.errors import ModelError

CUSTOM_MODELS = """
class Model:
    def __init__(self, rate=1.0, *, depth=2): self.rate = rate; self.depth = depth
    def init(self, rng, batch): return {}
    def loss_and_grad(self, params, batch): return 0.0, {}
class Needs(Model):
    def __init__(self, size): self.size = size
class Any(Model):
    def __init__(self, **options): self.options = options
class Fails(Model):
    def __init__(self, size=1): raise ValueError("size is odd")
class NoInit:
    def loss_and_grad(self, params, batch): return 0.0, {}
class Start:
    def init(self, rng, batch): return {"w": [0.0]}
class Typo:
    def init(self, rng, batch): return {}
    def loss_and_grads(self, params, batch): return 0.0, {}
def factory(rate): return Model(rate)
ready = Model(rate=5.0)
number = 3
"""


@pytest.fixture
def model_folder(tmp_path):
    (tmp_path / "own.py").write_text(CUSTOM_MODELS)
    return tmp_path


def test_a_class_a_factory_and_an_instance_all_load_as_tasks(model_folder):
    assert load_model("own.py:Model", {"rate": 2.0, "depth": 3}, Access.unrestricted(model_folder)).depth == 3
    assert load_model("own.py:factory", {"rate": 4.0}, Access.unrestricted(model_folder)).rate == 4.0
    assert load_model("own.py:ready", {}, Access.unrestricted(model_folder)).rate == 5.0
    assert load_model("own.py:Any", {"whatever": 1}, Access.unrestricted(model_folder)).options == {"whatever": 1}


@pytest.mark.parametrize(
    ("use", "options", "message"),
    [
        ("linear_regresion", {}, "did you mean 'linear_regression'"),
        ("mlp", {"hiden": [3]}, r"no option 'hiden', did you mean 'hidden'\? Allowed: hidden, activation"),
        ("mlp", {"hidden": 3}, r"'hidden' is 3; a list of layer sizes"),
        ("mlp", {"hidden": [0]}, r"'hidden' is 0; a whole number of 1 or more"),
        ("mlp", {"activation": "rleu"}, r"'rleu', did you mean 'relu'\? Allowed: relu, tanh"),
        ("linear_regression", {"l2": -1}, r"'l2' is -1"),
        ("linear_regression", {"l2": "much"}, r"'l2' is 'much'"),
        ("factorization_machine", {"rank": 2.5}, r"'rank' is 2.5"),
        ("own.py:Model", {"rates": 1}, r"no option 'rates', did you mean 'rate'\? Allowed: rate, depth"),
        ("own.py:Needs", {}, "needs the option 'size'"),
        ("own.py:Fails", {}, "ValueError: size is odd"),
        ("own.py:ready", {"rate": 1}, "takes no options; found: rate"),
        ("own.py:number", {}, "is of type int; a class"),
        ("own.py:NoInit", {}, "has no method 'init'"),
        ("own.py:Typo", {}, r"no method 'loss', did you mean 'loss_and_grads'\?"),
        ("own.py:Modle", {}, r"did you mean 'Model'\?"),
        ("missing.py:Model", {}, "no such file"),
    ],
)
def test_a_task_that_cannot_be_used_is_explained(model_folder, use, options, message):
    with pytest.raises(ModelError, match=message):
        load_model(use, options, Access.unrestricted(model_folder))


def test_a_model_without_a_loss_is_refused(model_folder):
    with pytest.raises(ModelError, match=r"Start' has no method 'loss'.* your own gradients, use ps\.connect"):
        load_model("own.py:Start", {}, Access.unrestricted(model_folder))
