"""Fine-tunes a Hugging Face model with the `Trainer`'s optimizer, schedule, evaluation and saving.

    pip install torch transformers accelerate
    paramserver launch --processes 2 examples/hugging_face.py

The loop at the end replaces `trainer.train()`, so training callbacks do not run.
"""

import argparse

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForSequenceClassification, AutoTokenizer, PrinterCallback, Trainer, TrainingArguments

from paramserver.torch import join, main_first

TOPICS = {
    "animals": "dogs horses owls whales goats frogs tigers bees wolves otters eagles camels",
    "food": "bread soup cheese pasta rice cakes salad butter pizza noodles curry pancakes",
    "music": "pianos jazz drums choirs guitars operas songs flutes violins trumpets melodies concerts",
    "sports": "tennis soccer rowing golf boxing skiing rugby cycling hockey baseball karate marathons",
}
SENTENCES = ["We talked about {} all day.", "She wrote a book on {}.", "I know little about {}."]

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="a name on the Hub, or a folder")
name = parser.parse_args().model

# The classifier's last layer is random, so the seed comes first.
torch.manual_seed(0)
with main_first():
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForSequenceClassification.from_pretrained(name, id2label=dict(enumerate(TOPICS)))

# The last four words of each topic are only for validation.
train, validation = [], []
for label, words in enumerate(TOPICS.values()):
    for index, word in enumerate(words.split()):
        rows = train if index < 8 else validation
        rows += [{**tokenizer(sentence.format(word)), "labels": label} for sentence in SENTENCES]


def accuracy(prediction):
    return {"accuracy": (prediction.predictions.argmax(1) == prediction.label_ids).mean()}


def report(title, metrics):
    print(f"{title}: validation loss {metrics['eval_loss']:.3f}, accuracy {metrics['eval_accuracy']:.3f}")


args = TrainingArguments(
    output_dir="runs/classifier",
    num_train_epochs=3,
    per_device_train_batch_size=16,  # Here, this is the total for all processes.
    learning_rate=1e-4,
    warmup_steps=2,
    weight_decay=0.01,
    max_grad_norm=1.0,
    dataloader_pin_memory=False,
    disable_tqdm=True,
)
trainer = Trainer(model, args, eval_dataset=validation, processing_class=tokenizer, compute_metrics=accuracy)
trainer.remove_callback(PrinterCallback)
loader = DataLoader(train, args.per_device_train_batch_size, shuffle=True, collate_fn=trainer.data_collator)
trainer.create_optimizer_and_scheduler(num_training_steps=args.num_train_epochs * len(loader))
report("before training", trainer.evaluate())

run = join(model, trainer.optimizer, trainer.lr_scheduler)
for epoch in run.epochs(args.num_train_epochs):
    model.train()  # `evaluate` turns dropout off.
    for step in run.steps(loader):
        for batch in step:
            step.backward(model(**batch.to(args.device)).loss)
        torch.nn.utils.clip_grad_norm_(model.parameters(), args.max_grad_norm)
        trainer.optimizer.step()
        trainer.lr_scheduler.step()
        trainer.optimizer.zero_grad()
    report(f"epoch {epoch}", trainer.evaluate())

if run.is_main:
    trainer.save_model()
