"""Save the page as one HTML file, which holds its scripts and the answers to their requests.

The content security policy allows only these scripts, so the file cannot load or send anything.
"""

from __future__ import annotations

import base64
import hashlib
import re
import time
from pathlib import Path

from workflow.monitor.page.axes import ELAPSED, SAMPLES, STEP
from workflow.monitor.page.charts import JsonObject
from workflow.monitor.page.reader import PageReader
from workflow.monitor.page.server import read_assets
from workflow.state.journal import encode

WIDTH = "1000"  # pixels, to which long curves are reduced
MEANS = ("10", "100", "1000")  # the choices of smoothing in page.html
STYLE = re.compile(r'<link rel="stylesheet" href="(.+)">\n')
SCRIPT = re.compile(r'<script src="(.+)" defer></script>\n')


def render_page(folder: Path) -> str:
    """Return the page of a run as an HTML document that needs no server."""
    assets = {route[1:]: content.decode() for route, (content, _) in read_assets().items()}
    page = assets[""]
    style = "\n".join(assets[name] for name in STYLE.findall(page))
    scripts = [assets[name] for name in SCRIPT.findall(page)]
    policy = (
        f"default-src 'none'; script-src {' '.join(map(_hash_source, scripts))}; "
        f"style-src {_hash_source(style)}; img-src data:; base-uri 'none'; form-action 'none'"
    )
    data = encode(_answers(folder)).decode().replace("<", r"\u003c")  # no text can end the element
    licence = (Path(__file__).parent / "uplot" / "LICENSE").read_text()
    head, _, body = SCRIPT.sub("", STYLE.sub("", page)).partition("</head>")
    body, _, _ = body.partition("</body>")
    return "\n".join(
        [
            f'{head}<meta http-equiv="Content-Security-Policy" content="{policy}">',
            f"<style>{style}</style>",
            f'</head>{body}<script id="saved" type="application/json">{data}</script>',
            f"<!-- The licence of uPlot:\n{licence}-->",
            *(f"<script>{script}</script>" for script in scripts),
            "</body>\n</html>\n",
        ]
    )


def _answers(folder: Path) -> JsonObject:
    reader = PageReader(folder)
    reader.read_all()
    news = reader.news({})
    return {
        "date": time.strftime("%Y-%m-%d %H:%M %Z"),
        "news": news,
        "charts": {name: _views(reader, name) for name in news["charts"]},
    }


def _views(reader: PageReader, name: str) -> list[tuple[dict[str, str], JsonObject]]:
    """Return a chart for each setting of the controls that changes it, the default first."""
    query = {"name": name, "width": WIDTH}
    default = reader.chart(query)
    settings = [{"to": str(steps)} for steps in default.get("frames", ())]
    if default["x"] == STEP and "png" not in default:
        settings = [{"x": ELAPSED}, {"x": SAMPLES}]
        if name.startswith("learning/"):
            settings += [axis | {"mean": mean} for axis in [{}, *settings] for mean in MEANS]
    return [({}, default), *((setting, reader.chart(query | setting)) for setting in settings)]


def _hash_source(text: str) -> str:
    """Return the entry of a content security policy that allows this script or style."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
