"""The Bokeh document of one open page."""

from __future__ import annotations

from collections.abc import Callable
from importlib.resources import files
from typing import Any, cast

from bokeh.document import Document
from bokeh.models import BasicTickFormatter, ColumnDataSource, CustomJS, InlineStyleSheet, NumeralTickFormatter
from bokeh.models.widgets.markups import Div
from bokeh.plotting import figure

from paramserver.dashboard import panels
from paramserver.dashboard.curve import curve
from paramserver.dashboard.diagnosis import diagnose
from paramserver.dashboard.overview import Overview
from paramserver.dashboard.workers_panel import workers

#: A page looks for a new view this often.
REFRESH_INTERVAL_MS = 200

_FILES = files("paramserver.dashboard")
_TEMPLATE, _STYLE = (_FILES.joinpath(name).read_text(encoding="utf-8") for name in ("page.html", "panels.css"))

# The colours of page.html. Colour-blind people can tell this blue from this vermilion (Okabe and Ito, 2008).
_BLUE = "#0072b2"
_VERMILION = "#d55e00"
_LABEL_COLOUR = "#55606e"
_GRID_COLOUR = "#e3e7ed"


class Page:
    """Fills a document, and keeps it up to date with the view that `newest` returns."""

    def __init__(self, document: Document, newest: Callable[[], Overview]) -> None:
        self._newest = newest
        self._shown: Overview | None = None
        style = InlineStyleSheet(css=_STYLE)
        self._panels = {
            # Bokeh would otherwise read dollar signs in a name as a formula.
            name: Div(name=name, disable_math=True, margin=0, stylesheets=[style], sizing_mode="stretch_width")
            for name in ("heading", "banner", "legend", "jobs", "details")
        }
        is_job = newest().opened is not None
        self._panels["details"].sizing_mode = "stretch_width" if is_job else "stretch_both"
        document.template_variables["kind"] = "job" if is_job else "overview"
        self._training, self._validation = (ColumnDataSource({"step": [], "loss": []}) for _ in range(2))
        # Create one plot per axis type, because Bokeh cannot change the axis type of an existing plot.
        self._linear = self._plot("linear")
        self._log = self._plot("log")
        self._refresh()
        document.title = "paramserver"
        # Bokeh treats a string as blocks that extend its own template.
        document.template = cast(Any, _TEMPLATE)
        document.config.reconnect_session = document.config.notify_connection_status = False
        document.js_on_event("connection_lost", CustomJS(code="window.dashboardHasEnded()"))
        document.js_on_event("document_ready", CustomJS(code="window.dashboardIsReady()"))
        for root in (*self._panels.values(), self._linear, self._log):
            document.add_root(root)
        document.add_periodic_callback(self._refresh, REFRESH_INTERVAL_MS)

    def _plot(self, axis: Any) -> Any:
        plot: Any = figure(name=axis, y_axis_type=axis, sizing_mode="stretch_both", tools="", toolbar_location=None)
        plot.line("step", "loss", source=self._training, color=_BLUE, line_width=3, line_join="round")
        plot.line("step", "loss", source=self._validation, color=_VERMILION, line_width=3)
        plot.scatter("step", "loss", source=self._validation, color=_VERMILION, size=9)
        plot.outline_line_color = plot.xgrid.grid_line_color = None
        plot.ygrid.grid_line_color = _GRID_COLOUR
        plot.x_range.range_padding = 0.03
        plot.min_border_right = 24
        plot.axis.axis_line_color = plot.axis.major_tick_line_color = plot.axis.minor_tick_line_color = None
        plot.axis.major_label_text_color = _LABEL_COLOUR
        plot.axis.major_label_text_font = "Inter, system-ui, sans-serif"
        plot.axis.major_label_text_font_size = "1rem"
        plot.xaxis.ticker.desired_num_ticks = plot.yaxis.ticker.desired_num_ticks = 4
        plot.xaxis.ticker.min_interval = 1
        plot.xaxis.formatter = NumeralTickFormatter(format="0,0")
        if axis == "linear":
            plot.yaxis.formatter = BasicTickFormatter(precision=2)
        return plot

    def _refresh(self) -> None:
        if (view := self._newest()) is self._shown:
            return
        self._shown = view
        findings = diagnose(view)
        losses = curve(view.timeline)
        blamed = {name for each in findings for name in each.workers}
        texts = {
            "heading": panels.heading(view),
            "banner": panels.banner(findings),
            "legend": panels.loss_legend(view),
            "jobs": panels.jobs(view),
            "details": workers(view, blamed) if view.opened is None else panels.output(view.opened),
        }
        for name, text in texts.items():
            self._panels[name].text = text
        self._panels["details"].styles = {"opacity": "0.4" if view.error else "1"}
        self._linear.visible = not losses.is_logarithmic
        self._log.visible = losses.is_logarithmic
        self._training.data = dict(losses.training)
        self._validation.data = dict(losses.validation)
