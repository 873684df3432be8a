"""The settings of Sphinx for `make docs`. `pages.py` prepares its sources."""

from __future__ import annotations

import inspect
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
# scikit-learn and pydantic add these members to our classes.
autodoc_default_options = {
    "exclude-members": "set_fit_request, set_partial_fit_request, set_score_request, model_config, model_post_init"
}
autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
autodoc_preserve_defaults = True
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented_params"
napoleon_numpy_docstring = False
napoleon_use_ivar = True
toc_object_entries_show_parents = "hide"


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
        return self.parse_text_to_nodes(f".. autoclass:: {name}\n   :members:")


def setup(app: Sphinx) -> None:
    app.add_directive("public", Public)
