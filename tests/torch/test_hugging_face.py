"""The Hugging Face example trains as the `Trainer` does, and gives the same bits after a kill."""

from __future__ import annotations

import os
import runpy
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.training.client import Client
from paramserver.training.runs.launch import ADDRESS_FILE
from tests.support.processes.cluster import until
from tests.support.scripts.check import check
from tests.support.scripts.runner import launch_env

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")
pytest.importorskip("accelerate", reason="needs Accelerate: make test-all")
transformers = pytest.importorskip("transformers", reason="needs Transformers: make test-all")

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

EXAMPLE = Path(__file__).parents[2] / "examples" / "hugging_face.py"
OUTPUT = "runs/classifier"

#: Runs the example, and holds it at the steps that WAIT_AT names.
INSTRUMENTED = f"""
import runpy
from tests.support.scripts.instruments import install

install()
runpy.run_path({str(EXAMPLE)!r}, run_name="__main__")
"""


@pytest.fixture(autouse=True)
def _offline_on_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("ACCELERATE_USE_CPU", "true")


def tiny_bert(folder: Path, dropout: float) -> str:
    """Save a random BERT without a classifier, and a tokenizer that splits words into letters."""
    letters = "abcdefghijklmnopqrstuvwxyz"
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", ".", *letters, *(f"##{letter}" for letter in letters)]
    transformers.BertTokenizer(vocab={token: index for index, token in enumerate(tokens)}).save_pretrained(folder)
    config = transformers.BertConfig(
        vocab_size=len(tokens),
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=32,
        hidden_dropout_prob=dropout,
        attention_probs_dropout_prob=dropout,
        # Large weights give gradients that are long enough to be clipped.
        initializer_range=0.5,
    )
    torch.manual_seed(1)
    transformers.BertModel(config).save_pretrained(folder)
    return str(folder)


def test_the_saved_weights_are_those_of_the_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bert = tiny_bert(tmp_path / "bert", dropout=0.0)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [str(EXAMPLE), "--model", bert])
    # The two loops shuffle differently, so both read the rows in order here.
    monkeypatch.setattr(torch.utils.data.RandomSampler, "__iter__", lambda sampler: iter(range(len(sampler))))
    example = runpy.run_path(str(EXAMPLE), run_name="__main__")
    load = transformers.AutoModelForSequenceClassification.from_pretrained
    saved = load(OUTPUT).state_dict()

    torch.manual_seed(0)
    model = load(bert, num_labels=len(example["TOPICS"]))
    initial = model.classifier.weight.detach().clone()
    args = example["args"]
    args.train_sampling_strategy = "sequential"
    transformers.Trainer(model, args, train_dataset=example["train"], processing_class=example["tokenizer"]).train()
    assert (model.classifier.weight - initial).abs().max() > 1e-4
    torch.testing.assert_close(saved, model.state_dict(), rtol=0, atol=1e-6)


def launch_on_two_processes(folder: Path, bert: str, *, kills: bool) -> bytes:
    """Return the saved weights. Step 8 waits for both processes, and `kills` restarts one of them there."""
    folder.mkdir()
    (folder / "train.py").write_text(INSTRUMENTED, encoding="utf-8")
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--run", "run", "--processes", "2", "train.py"]
    with subprocess.Popen([*command, "--model", bert], cwd=folder, env=launch_env() | {"WAIT_AT": "0 8"}) as launch:
        try:
            until(lambda: [*folder.glob("wait-0-*")], "the first process", 100)
            with Client(f"@{folder / 'run' / ADDRESS_FILE}") as client:

                def pids() -> set[int]:
                    return {worker.pid for worker in client.status().workers}

                until(lambda: len(pids()) == 2, "the second process", 100)
                (folder / "go-0").touch()
                until(lambda: len([*folder.glob("wait-8-*")]) == 2, "step 8", 100)
                if kills:
                    victim = min(pids())
                    os.kill(victim, signal.SIGKILL)
                    until(lambda: len(pids() - {victim}) == 2, "the restart", 100)
            (folder / "go-8").touch()
            assert launch.wait(100) == 0
        finally:
            launch.kill()
    return (folder / OUTPUT / "model.safetensors").read_bytes()


def test_a_kill_does_not_change_the_saved_weights(tmp_path: Path) -> None:
    bert = tiny_bert(tmp_path / "bert", dropout=0.1)
    expected = launch_on_two_processes(tmp_path / "undisturbed", bert, kills=False)
    assert launch_on_two_processes(tmp_path / "killed", bert, kills=True) == expected


def test_the_check_accepts_the_example(tmp_path: Path) -> None:
    status, output = check(tmp_path, EXAMPLE, "--model", tiny_bert(tmp_path / "bert", dropout=0.1))
    assert "right:" in output, output
    assert (status, output.count("the same bits")) == (0, 2), output
