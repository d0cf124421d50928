"""Verdicts as one table: Markdown for the documentation, standalone HTML, and terminal output."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING, NamedTuple

from rich.table import Column, Table
from rich.text import Text

from lightning_sgd._claims.quick import EXPECTED
from lightning_sgd._claims.record import Claim
from lightning_sgd.catalogue import find

if TYPE_CHECKING:
    from pathlib import Path

COLOURS = {
    "reproduced": "green",
    "partly": "yellow",
    "not reproduced": "red",
    "no verdict": "dim",
    "as expected": "green",
    "outside": "red",
    "missing": "red",
}
PAGE = """<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Claims and reproductions</title>
<style>
  :root {{ color-scheme: light dark; }}
  body {{ margin: 0 auto; max-width: 75rem; padding: 1rem; font: 16px/1.5 system-ui, sans-serif; }}
  div {{ overflow-x: auto; }}
  table {{ border-collapse: collapse; }}
  th, td {{ border-bottom: 1px solid #8888; padding: .5rem; text-align: left; vertical-align: top; }}
  td {{ min-width: 9rem; }}
</style>
</head>
<body>
<h1>Claims and reproductions</h1>
<p>{summary}</p>
<div><table>
<tr>{header}</tr>
{rows}
</table></div>
</body>
</html>
"""


class Row(NamedTuple):
    """The cells of a row as Markdown, the verdict that ends it, and what follows the verdict."""

    cells: tuple[str, ...]
    verdict: str
    remark: str = ""

    @property
    def plain(self) -> list[str]:
        """The cells without backticks."""
        return [cell.replace("`", "") for cell in self.cells]


@dataclass(frozen=True, slots=True)
class Verdicts:
    """A table with a verdict in each row; ``noun`` says what a row is."""

    noun: str
    headers: Sequence[str]
    rows: Sequence[Row]

    def summary(self) -> str:
        """Count the verdicts in one sentence."""
        counts = Counter(row.verdict for row in self.rows)
        parts = [f"{counts[verdict]} {verdict}" for verdict in COLOURS if counts[verdict]]
        noun = self.noun if len(self.rows) == 1 else f"{self.noun}s"
        return f"{len(self.rows)} {noun}: {', '.join(parts)}."

    def as_markdown(self) -> str:
        """Make a Markdown table."""
        lines = [self.headers, ("---",) * len(self.headers)]
        lines += [(*row.cells, f"**{row.verdict}**{row.remark}") for row in self.rows]
        return "".join(f"| {' | '.join(line)} |\n" for line in lines)

    def as_html(self) -> str:
        """Make a page that needs no other file."""
        rows = [(*row.plain, row.verdict + row.remark) for row in self.rows]
        lines = ("".join(f"<td>{escape(cell)}</td>" for cell in row) for row in rows)
        return PAGE.format(
            summary=escape(self.summary()),
            header="".join(f"<th>{escape(name)}</th>" for name in self.headers),
            rows="\n".join(f"<tr>{line}</tr>" for line in lines),
        )

    def for_terminal(self) -> Table:
        """Make a table with a line above each row whose first cell is not empty."""
        columns = (Column(name, overflow="fold") for name in self.headers)
        table = Table(*columns, caption=self.summary())
        for row in self.rows:
            if row.cells[0]:
                table.add_section()
            verdict = Text.assemble((row.verdict, COLOURS[row.verdict]), row.remark)
            table.add_row(*map(Text, row.plain), verdict)
        return table


def claims_table(claims: Sequence[Claim], folder: Path) -> Verdicts:
    """Judge claims by the results in a folder."""
    rows = []
    for claim in claims:
        method = find(claim.method)
        judgement = claim.judge_results(folder)
        assert method is not None, claim.method
        cells = (method.title, claim.text, f"{judgement.found} (`{claim.script}`)")
        rows.append(Row(cells, judgement.verdict, judgement.reason and f": {judgement.reason}"))
    return Verdicts("claim", ("Method", "The paper claims", "We found", "Reproduced?"), rows)


def quick_table(scripts: Sequence[str], folder: Path) -> Verdicts:
    """Compare the numbers of the quick runs in a folder with their bands."""
    rows = []
    for script in scripts:
        for i, one in enumerate(EXPECTED[script]):
            value = one.value(folder, script)
            fault = "missing" if math.isnan(value) else "outside"
            cells = ("" if i else f"`{script}`", one.text, one.band, f"{value:.5g}")
            rows.append(Row(cells, "as expected" if one.holds(value) else fault))
    return Verdicts("number", ("Quick run", "Number", "Expected", "Found", "Verdict"), rows)
