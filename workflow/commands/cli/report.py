"""The options of `billow report` and `billow metrics`."""

from __future__ import annotations

import argparse
from pathlib import Path

from workflow.commands.cli.command_groups import AddCommand
from workflow.errors import ConfigError

REPORT_EXAMPLES = """The file is the run's page with its data and config, and works offline.

examples:
  billow report runs/khi-laptop-20260101-120000                   # writes report.html there
  billow report runs/khi-laptop-20260101-120000 --out khi.html --csv khi-columns
  billow report runs/khi-laptop-20260101-120000 --png khi-charts
"""
METRICS_EXAMPLES = """The output describes each metric in a HELP line.

examples:
  billow metrics runs/khi-laptop-20260101-120000
  billow metrics RUNFOLDER > /var/lib/node_exporter/billow.prom   # for its textfile collector
"""


def add_commands(add: AddCommand) -> None:
    """Register the `report` and `metrics` subcommands."""
    report = add("report", _report, REPORT_EXAMPLES)
    report.add_argument("folder", type=Path, metavar="RUNFOLDER")
    report.add_argument("--out", type=Path, metavar="FILE", help="(default: RUNFOLDER/report.html)")
    report.add_argument("--csv", type=Path, metavar="FOLDER", help="also write all tables as CSV")
    report.add_argument("--png", type=Path, metavar="FOLDER", help="also write all charts as PNG")
    metrics = add("metrics", _metrics, METRICS_EXAMPLES)
    metrics.add_argument("folder", type=Path, metavar="RUNFOLDER")


def _report(options: argparse.Namespace) -> int:
    from workflow.monitor.csv_files import write_csv
    from workflow.monitor.page.saved_page import render_page
    from workflow.monitor.run_data import load_run
    from workflow.state.journal_reader import require_journal_files

    require_journal_files(options.folder)  # raises if this is not a run folder
    out = options.out or options.folder / "report.html"
    if out.is_file() and out.suffix.lower() not in (".html", ".htm"):
        raise ConfigError(f"--out {out}: the file exists, and is no report. Choose a new one.")
    html = render_page(options.folder)
    try:
        if options.out is None and out.is_symlink():  # an untrusted folder may link to any file
            out.unlink()
        out.write_text(html, encoding="utf-8", errors="replace")
        print(out)
        if options.csv is not None:
            print(f"{options.csv}: {len(write_csv(load_run(options.folder), options.csv))} files")
        if options.png is not None:
            from workflow.monitor.page.png_files import write_png

            print(f"{options.png}: {len(write_png(options.folder, options.png))} files")
    except OSError as e:
        raise ConfigError(
            f"Cannot write the report: {e}. Choose another path with --out, --csv or --png."
        ) from e
    return 0


def _metrics(options: argparse.Namespace) -> int:
    from workflow.monitor.prometheus import MetricsEndpoint
    from workflow.state.journal_reader import require_journal_files

    require_journal_files(options.folder)  # raises if this is not a run folder
    print(MetricsEndpoint(options.folder).render(), end="")
    return 0
