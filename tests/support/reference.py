"""The public names, and the examples in their docstrings."""

from __future__ import annotations

import ast
import doctest
import inspect
from pathlib import Path
from pkgutil import resolve_name

import paramserver as ps

#: The modules that users import, and their files.
PUBLIC_MODULES = {"jax": "jax/__init__.py", "testing": "testing.py", "torch": "torch/__init__.py"}

#: Classes that must have an example, as every function must.
MAIN_CLASSES = {"Classifier", "Client", "Job", "LocalCluster", "Model", "Regressor", "Result", "TrainedModel"}

#: The time that `plan` takes, and its answer, depend on the machine. Its tests are in tests/lab/planner.
MAY_SKIP = {"paramserver.plan"}


def public_names() -> list[str]:
    """Return the full name of everything public. PyTorch and JAX need not be installed."""
    names = [f"paramserver.{name}" for name in ps.__all__ if name != "__version__"]
    for module, file in PUBLIC_MODULES.items():
        statements = ast.parse(Path(ps.__file__).parent.joinpath(file).read_bytes()).body
        (listed,) = (
            s.value for s in statements if isinstance(s, ast.Assign) and ast.unparse(s.targets[0]) == "__all__"
        )
        names += [f"paramserver.{module}.{name}" for name in ast.literal_eval(listed)]
    return names


def needs_framework(name: str) -> bool:
    return name.startswith(("paramserver.torch.", "paramserver.jax."))


def check_examples(name: str) -> None:
    """Run the examples of a public name, without any names defined, in the working directory, which must be empty."""
    value = resolve_name(name)
    test = doctest.DocTestParser().get_doctest(value.__doc__, {"__name__": "__main__"}, name, None, None)
    if inspect.isfunction(value) or name.removeprefix("paramserver.") in MAIN_CLASSES:
        running = [each for each in test.examples if name in MAY_SKIP or not each.options.get(doctest.SKIP)]
        short = name.rpartition(".")[2]
        sources = "".join(each.source for each in running)
        assert f"{short}(" in sources or not inspect.isfunction(value), f"no example calls {name}"
        assert running, f"{name} has no example"
    report: list[str] = []
    assert not doctest.DocTestRunner(verbose=False).run(test, out=report.append).failed, "".join(report)
    assert not [*Path().iterdir()], f"the example of {name} has left files"
