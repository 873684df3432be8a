"""The settings of Sphinx for `make docs`. `pages.py` prepares its sources."""

from __future__ import annotations

import inspect
import re
from pkgutil import resolve_name

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.ext.autodoc.mock import mock
from sphinx.util.docutils import SphinxDirective

project = html_title = "paramserver"
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]

html_theme = "furo"
html_copy_source = html_show_copyright = False
html_css_files = ["site.css"]
html_static_path = ["site.css"]

# Headings get the same anchors as on GitHub.
myst_heading_anchors = 6
# Typographic dashes would change options such as --workers.
smartquotes = False
# A block of code without a language, or with one that Pygments does not know, is plain text.
highlight_language = "none"
suppress_warnings = ["misc.highlighting_failure"]

# A name in backticks links to its entry in the reference, if it has one.
default_role = "py:obj"
autodoc_mock_imports = ["torch", "jax"]
autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
autodoc_preserve_defaults = True
python_maximum_signature_line_length = 100
napoleon_numpy_docstring = False
napoleon_use_ivar = True
# Arguments that share a description stay on one line.
napoleon_use_param = False
toc_object_entries_show_parents = "hide"

#: Users do not call the constructors of these classes, so their arguments are not shown.
_WITHOUT_SIGNATURE = "Batch Comparison Connection Job Model Moment Plan Privacy Result TrainedModel torch.Run"


class Public(SphinxDirective):
    """`.. public:: NAME` documents a function, a class or an exception."""

    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        (name,) = self.arguments
        with mock(autodoc_mock_imports):
            value = resolve_name(name)
        if not inspect.isclass(value):
            return self.parse_text_to_nodes(f".. autofunction:: {name}")
        if issubclass(value, Exception):
            return self.parse_text_to_nodes(f".. autoexception:: {name}\n   :show-inheritance:")
        signature = "()" if name.removeprefix("paramserver.") in _WITHOUT_SIGNATURE.split() else ""
        inherited = "\n   :inherited-members:" if name == "paramserver.Client" else ""
        return self.parse_text_to_nodes(f".. autoclass:: {name}{signature}\n   :members:{inherited}")


def skip_generated(_app: Sphinx, _kind: str, name: str, *_: object) -> bool | None:
    """Leave out the members that scikit-learn and pydantic add to our classes."""
    return True if re.fullmatch(r"set_\w+_request|model_config|model_post_init", name) else None


def drop_generated_text(
    _app: Sphinx, _kind: str, _name: str, _member: object, _options: object, lines: list[str]
) -> None:
    """Python gives every field of a `NamedTuple` a docstring that says nothing."""
    lines[:] = [line for line in lines if not line.startswith("Alias for field number")]


def setup(app: Sphinx) -> None:
    app.add_directive("public", Public)
    app.connect("autodoc-skip-member", skip_generated)
    app.connect("autodoc-process-docstring", drop_generated_text)
