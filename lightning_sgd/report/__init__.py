"""Terminal summaries, plots and HTML reports built from a run's log files."""

from lightning_sgd.report.files import ReportError
from lightning_sgd.report.run_report import compare, report

__all__ = ["ReportError", "compare", "report"]
