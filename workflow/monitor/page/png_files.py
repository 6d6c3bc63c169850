"""Export the page's charts as PNG files. Requires matplotlib."""

from __future__ import annotations

import importlib.util
import math
import textwrap
from datetime import datetime
from pathlib import Path
from typing import Any

from workflow.errors import ConfigError
from workflow.monitor.page.charts import UNITS_OF_X, WIDEST, Chart, JsonObject
from workflow.monitor.page.reader import read_page
from workflow.monitor.thumbnails import decode_thumbnail
from workflow.system.install import install_command

COLOURS = ("#0067b0", "#c24e00", "#00835c", "#a8408a", "#7a6a00", "#2f8fc4", "#6b4fc8", "#5b6472")


def write_png(folder: Path, out: Path) -> list[Path]:
    """Write each non-empty chart to `out` in the light theme, and return the paths."""
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError(f"--png: matplotlib is not installed. Run: {install_command('plot')}")
    page = read_page(folder)
    out.mkdir(parents=True, exist_ok=True)
    return [
        _write(data, out / f"{name.replace('/', '-').replace(' ', '_')}.png")
        for name, chart in page.charts.items()
        if (data := _drawn(chart))["curves"] or "picture" in data
    ]


def _drawn(chart: Chart) -> JsonObject:
    return chart.drawn(-math.inf, math.inf, width=WIDEST, mean=1)


def _write(data: JsonObject, path: Path) -> Path:
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 4.0), layout="constrained")
    axes = figure.add_subplot()
    if "picture" in data:
        _picture(figure, axes, data["picture"])
    else:
        _curves(axes, data)
    axes.set_title(textwrap.fill(data["title"], 55), parse_math=False)
    figure.set_canvas(FigureCanvasAgg(figure))
    figure.savefig(path, dpi=150)
    return path


def _curves(axes: Any, data: JsonObject) -> None:
    wide = 0.0
    for i, curve in enumerate(data["curves"]):
        x: list[Any] = curve["x"]
        y = [math.nan if value is None else value for value in curve["y"]]
        if data["x"] == "time":
            x = [datetime.fromtimestamp(t) for t in x]
        label = "validation" if curve["name"] == "held out" else curve["name"].lstrip("_")
        style = {"color": COLOURS[i % len(COLOURS)], "label": label}
        if data.get("bars"):
            wide = wide or (0.8 * abs(x[1] - x[0]) if len(x) > 1 else 1.0)
            axes.bar(x, y, width=wide, **style)
        elif data.get("marks"):
            axes.plot(x, y, "o", **style)
        else:
            dashed = {"linestyle": "--", "color": "black"} if curve.get("line") else {}
            style["drawstyle"] = "steps-post" if data["counts"] else "default"
            axes.plot(x, y, **{"linewidth": 6 if data.get("lanes") else 1.3, **style, **dashed})
    for step, _ in data.get("interruptions", ()):
        axes.axvline(step, color="#b3261e", linewidth=1)
    for step, _ in data.get("changes", ()):
        axes.axvline(step, ymax=0.03, color="#9a5b00", linewidth=1.5)
    if data.get("lanes"):
        axes.set_yticks(range(len(data["lanes"])), data["lanes"], parse_math=False)
    else:
        axes.set_ylabel(data["unit"].removesuffix(", logarithmic"))
        for text in axes.legend(fontsize=8, ncols=2).get_texts():
            text.set_parse_math(False)
    if data["log"] or data.get("decades"):
        axes.set_yscale("log")
    axes.set_xlabel("" if data["x"] == "time" else UNITS_OF_X[data["x"]])
    axes.grid(alpha=0.3)


def _picture(figure: Any, axes: Any, picture: JsonObject) -> None:
    values = decode_thumbnail(picture)
    assert values is not None
    (across, left, right), (up, bottom, top) = picture["x"], picture["y"]
    both = picture["low"] < 0 < picture["high"]
    most = max(abs(picture["low"]), abs(picture["high"]))
    ends = {"vmin": -most, "vmax": most, "cmap": "RdBu_r"} if both else {"cmap": "inferno"}
    if picture.get("gaps"):
        ends |= {"vmin": picture["low"], "vmax": picture["high"]}
    if "scale" in picture:
        ends = {"vmin": picture["scale"][0], "vmax": picture["scale"][1], "cmap": "RdBu_r"}
    image = axes.imshow(
        values,
        origin="lower",
        extent=(left, right, bottom, top),
        interpolation="nearest",
        aspect="equal" if "cells" in across else "auto",
        **ends,
    )
    axes.set_xlabel(across, parse_math=False)
    axes.set_ylabel(up, parse_math=False)
    figure.colorbar(image, ax=axes, label=picture["unit"])
