"""Executes the notebooks that are named as arguments, and stores them with their outputs."""

import io
import sys
from base64 import b64decode, b64encode
from tempfile import TemporaryDirectory

import nbformat
from nbclient import NotebookClient
from PIL import Image


def execute(notebook):
    """Execute a notebook in an empty folder."""
    with TemporaryDirectory() as folder:
        resources = {"metadata": {"path": folder}}
        NotebookClient(notebook, record_timing=False, coalesce_streams=True, resources=resources).execute()
    # The version of Python would change the file on every other machine.
    notebook.metadata.language_info = {"name": "python"}


def shrink_pictures(notebook):
    """Reduce each picture to 256 colours, which more than halves its size."""
    for cell in notebook.cells:
        for output in cell.get("outputs", []):
            if png := output.get("data", {}).get("image/png"):
                picture, small = Image.open(io.BytesIO(b64decode(png))).convert("RGB"), io.BytesIO()
                picture.quantize(method=Image.Quantize.MAXCOVERAGE).save(small, "png", optimize=True)
                output.data["image/png"] = b64encode(small.getvalue()).decode()


if __name__ == "__main__":
    for file in sys.argv[1:]:
        print(file, flush=True)
        notebook = nbformat.read(file, as_version=4)
        execute(notebook)
        shrink_pictures(notebook)
        nbformat.write(notebook, file)
