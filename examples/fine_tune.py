"""Fine-tunes a pretrained model from Hugging Face. It learns which of Python's packages a docstring comes from.

pip install torch transformers
paramserver launch examples/fine_tune.py
"""

import ast
import random
import sysconfig
from pathlib import Path

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForSequenceClassification, AutoTokenizer, get_linear_schedule_with_warmup

from paramserver.torch import join

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = ["asyncio", "email", "logging", "tkinter"]
EPOCHS = 2


def docstrings(package):
    """Return up to 150 first lines of the docstrings in a package of the standard library."""
    files = Path(sysconfig.get_path("stdlib"), package).rglob("*.py")
    nodes = [node for file in files for node in ast.walk(ast.parse(file.read_bytes()))]
    texts = filter(None, (ast.get_docstring(node) for node in nodes if isinstance(node, ast.FunctionDef)))
    lines = sorted({text.splitlines()[0] for text in texts})
    return random.sample(lines, min(len(lines), 150))


def collate(rows):
    texts, labels = zip(*rows, strict=True)
    tokens = tokenizer(list(texts), padding=True, truncation=True, max_length=16, return_tensors="pt")
    return {**tokens, "labels": torch.tensor(labels)}


# Every process needs the same data, so the seeds come first.
random.seed(0)
torch.manual_seed(0)
rows = [(text, label) for label, package in enumerate(PACKAGES) for text in docstrings(package)]
random.shuffle(rows)
tokenizer = AutoTokenizer.from_pretrained(MODEL)
loader, test = DataLoader(rows[:360], batch_size=36, shuffle=True, collate_fn=collate), collate(rows[360:])

model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(PACKAGES))
# Frozen parameters are neither sent nor saved.
model.base_model.embeddings.requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
scheduler = get_linear_schedule_with_warmup(optimizer, 3, EPOCHS * len(loader))

run = join(model, optimizer, scheduler, shards=3)
for epoch in run.epochs(EPOCHS):
    model.train()
    for step in run.steps(loader):
        for batch in step:
            step.backward(model(**batch).loss)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    model.eval()
    with torch.no_grad():
        scores = model(**test)
    accuracy = (scores.logits.argmax(1) == test["labels"]).float().mean()
    print(f"epoch {epoch}: test loss {scores.loss:.4f}, accuracy {accuracy:.3f}")

print("hash", run.digest().hex()[:16])
if run.is_main:
    model.save_pretrained("runs/fine_tuned")
