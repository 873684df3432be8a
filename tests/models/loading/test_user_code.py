import subprocess
import sys
import types

import pytest

from paramserver.models.loading import session_objects
from paramserver.models.loading.access import Access, Trust
from paramserver.models.loading.start_guard import only_the_main_thread_starts
from paramserver.models.loading.user_code import load_object
from paramserver.wire.errors import DataError, ModelError


@pytest.fixture(autouse=True)
def _clean_imports(tmp_path):
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:
        # Libraries stay loaded, because numpy cannot be loaded twice.
        if str(getattr(sys.modules[name], "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


def test_a_module_is_found_on_the_path_and_in_base(tmp_path, monkeypatch):
    (tmp_path / "module_in_cwd.py").write_text("Name = 'found'\n")
    monkeypatch.chdir(tmp_path)
    assert load_object("module_in_cwd:Name", Access.unrestricted(), ModelError) == "found"
    assert load_object("json:loads", Access.unrestricted(), ModelError)("1") == 1


def test_the_users_files_never_hide_an_installed_module(tmp_path):
    (tmp_path / "fractions.py").write_text("Fraction = 'fake'\n")
    assert load_object("fractions:Fraction", Access.unrestricted(tmp_path), ModelError) != "fake"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("nothing.py:Model", r"no such file: .*nothing\.py"),
        ("no_such_module:Model", "no module 'no_such_module'"),
        ("no_such.module:Model", "no module 'no_such'"),
        ("broken.py:Model", "ZeroDivisionError: division by zero \\(broken.py, line 1\\)"),
        ("syntax.py:Model", "SyntaxError"),
        ("needs.py:Model", "ModuleNotFoundError: No module named 'not_installed'"),
        ("good.py:Modle", r"has no 'Modle', did you mean 'Model'\?"),
        ("good.py:", "not a name of the form module:Name or file.py:Name"),
    ],
)
def test_a_load_failure_is_explained(tmp_path, name, message):
    (tmp_path / "broken.py").write_text("1 / 0\n")
    (tmp_path / "syntax.py").write_text("def\n")
    (tmp_path / "needs.py").write_text("import not_installed\n")
    (tmp_path / "good.py").write_text("class Model: ...\n")
    with pytest.raises(DataError, match=message):
        load_object(name, Access.unrestricted(tmp_path), DataError)


def test_a_file_that_failed_may_be_repaired_and_loaded_again(tmp_path):
    (tmp_path / "model.py").write_text("1 / 0\n")
    with pytest.raises(ModelError):
        load_object("model.py:Name", Access.unrestricted(tmp_path), ModelError)
    (tmp_path / "model.py").write_text("Name = 'repaired'\n")
    assert load_object("model.py:Name", Access.unrestricted(tmp_path), ModelError) == "repaired"


MODEL = "class Model: ...\n"
START = """
from paramserver import Client, Job, connect, train
from paramserver.cli import main
from paramserver.launch.local.cluster import LocalCluster

job = Job.from_dict({"task": {"use": "one.py:Model"}, "data": {"source": "builtin:linear"}})
"""


@pytest.fixture
def nothing_starts(monkeypatch):
    def start(*_, **__):
        pytest.fail("a process was started")

    monkeypatch.setattr(subprocess, "Popen", start)


@pytest.mark.parametrize(
    "call",
    [
        "train(job)",
        "LocalCluster(1, None, None)",
        "Client('127.0.0.1:1').status()",
        "connect('127.0.0.1:1', 'job', rank=0, timeout_s=0)",
        "main(['demo'])",
        "(lambda: train(job))()",
        "try:\n    result = train(job)\nexcept Exception:\n    pass\nprint(result)",
        "try:\n    result = train(job)\nexcept:\n    pass\nprint(result)",
        "import concurrent.futures as f\nwith f.ThreadPoolExecutor() as p:\n    print(*p.map(train, [job, job]))",
        "import threading\nt = threading.Thread(target=train, args=(job,))\nt.start()\nt.join()",
        "import sys\nsys.exit(0)",
    ],
)
@pytest.mark.parametrize("name", ["one.py:Model", "one:Model"])
# The refusal ends the thread that the file has started.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.usefixtures("nothing_starts")
def test_loading_a_model_from_a_training_script_does_not_start_training(tmp_path, name, call):
    (tmp_path / "one.py").write_text(MODEL + START + call + "\n")
    with only_the_main_thread_starts():
        assert load_object(name, Access.unrestricted(tmp_path), ModelError).__name__ == "Model"


@pytest.mark.usefixtures("nothing_starts")
def test_a_model_defined_after_the_train_call_needs_the_main_guard(tmp_path):
    (tmp_path / "one.py").write_text(START + "train(job)\n" + MODEL)
    message = r"calls train\(\) before it defines 'Model': .* `if __name__ == \"__main__\":`"
    with pytest.raises(ModelError, match=message):
        load_object("one.py:Model", Access.unrestricted(tmp_path), ModelError)


def test_the_running_script_is_not_run_again(tmp_path, monkeypatch):
    (tmp_path / "script.py").write_text("raise RuntimeError('run again')\n")
    program = types.SimpleNamespace(__file__=str(tmp_path / "script.py"), Model="mine")
    monkeypatch.setitem(sys.modules, "__main__", program)
    assert load_object("script.py:Model", Access.unrestricted(tmp_path), ModelError) == "mine"


def test_a_file_that_an_installed_module_hides_is_named(tmp_path):
    (tmp_path / "queue.py").write_text(MODEL)
    with pytest.raises(ModelError, match=r"hides .*queue\.py: use 'queue\.py:Model'"):
        load_object("queue:Model", Access.unrestricted(tmp_path), ModelError)
    assert load_object("queue.py:Model", Access.unrestricted(tmp_path), ModelError).__name__ == "Model"


@pytest.mark.parametrize(("error", "way"), [(ModelError, r"'model\.py:Name'"), (DataError, r"numpy\.savez")])
def test_an_object_of_an_interactive_session_must_be_saved_in_a_file(tmp_path, error, way):
    with pytest.raises(error, match=way):
        load_object("__main__:Line", Access.unrestricted(tmp_path), error)


def test_an_object_of_a_program_is_saved_in_a_named_file_that_a_restricted_worker_refuses(tmp_path):
    assert load_object("session:Line", Access.unrestricted(objects={"session:Line": [1]}), ModelError) == [1]
    with pytest.raises(ModelError, match="exists only in this Python session"):
        load_object("session:Line", Access.unrestricted(), ModelError)
    file = session_objects.write(tmp_path, "model", {"w": 3})
    assert load_object(f"{file.name}:Line", Access.unrestricted(tmp_path), ModelError) == {"w": 3}
    with pytest.raises(ModelError, match="can contain any code: save the class"):
        load_object(f"{file.name}:Line", Access(tmp_path, Trust.BASE), ModelError)


def test_an_object_file_must_match_the_hash_in_its_name(tmp_path):
    file = session_objects.write(tmp_path, "model", 1)
    other = session_objects.write(tmp_path, "model", 2)
    assert file.name != other.name
    other.replace(file)
    with pytest.raises(ModelError, match=r"cannot be loaded: .*does not match the hash in its name"):
        load_object(f"{file.name}:Line", Access.unrestricted(tmp_path), ModelError)
