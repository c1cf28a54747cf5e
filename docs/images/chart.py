"""Draws throughput.svg from the comparison in docs/performance.md.

It reads the first table and the "Hardware:" line, as benches/peers prints them, from
the first section whose heading starts with "Comparison with". Run
`python3 docs/images/chart.py` after changing either.
"""

from html import escape
from itertools import dropwhile, takewhile
from pathlib import Path
from textwrap import wrap

HERE = Path(__file__).resolve().parent
OUR_COLOR, OTHER_COLOR = "#0969da", "#8c959f"
WIDTH, MARGIN, BAR_LEFT, BAR_MAX, ROW_HEIGHT = 720, 20, 215, 405, 26
CAPTION_COLUMNS = 88


def first_table(section: str) -> list[list[str]]:
    """Returns the cells of each row, starting with the header."""
    lines = dropwhile(lambda line: not line.startswith("|"), section.splitlines())
    header, _rule, *rows = takewhile(lambda line: line.startswith("|"), lines)
    return [
        [cell.strip() for cell in row.strip("|").split("|")] for row in [header, *rows]
    ]


def captions(section: str) -> list[str]:
    hardware = [line for line in section.splitlines() if line.startswith("Hardware: ")]
    method = "Three nodes and all clients on one machine; 128-byte values; fsync on."
    setting = "sixbells ran with catch_panics, and stored the values in an in-memory map."
    return [method, setting, *hardware]


def label(x: int, y: int, text: str, weight: str = "normal") -> str:
    return f'<text x="{x}" y="{y}" font-weight="{weight}">{escape(text)}</text>'


def draw(table: list[list[str]], notes: list[str]) -> str:
    """Returns a bar chart of the throughput rows. Each row has its own linear scale."""
    systems = table[0][1:]
    shapes = []
    y = 32
    for name, *cells in table[1:]:
        if not name.endswith("/s, 256 clients"):
            continue
        rates = {
            system: float(cell.replace(",", ""))
            for system, cell in zip(systems, cells, strict=True)
            if cell != "-"
        }
        shapes.append(label(MARGIN, y, name, "bold"))
        for system, rate in rates.items():
            y += ROW_HEIGHT
            width = max(1, round(BAR_MAX * rate / max(rates.values())))
            color = OUR_COLOR if system.startswith("sixbells") else OTHER_COLOR
            box = f'x="{BAR_LEFT}" y="{y - 15}" width="{width}" height="20"'
            shapes.append(label(MARGIN, y, system))
            shapes.append(f'<rect {box} fill="{color}"/>')
            shapes.append(label(BAR_LEFT + width + 8, y, f"{rate:,.0f}"))
        y += 40
    for line in (line for note in notes for line in wrap(note, CAPTION_COLUMNS)):
        shapes.append(label(MARGIN, y, line))
        y += MARGIN
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}"',
        f'  viewBox="0 0 {WIDTH} {y}" role="img"',
        '  font-family="sans-serif" font-size="14" fill="#1f2328">',
        f"<title>Throughput of {escape('; '.join(systems))}</title>",
        # An opaque background keeps the text readable in dark themes.
        '<rect width="100%" height="100%" rx="6" fill="#fff"/>',
        *shapes,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def main() -> None:
    page = (HERE.parent / "performance.md").read_text(encoding="utf-8")
    section = page.split("\n## Comparison with ")[1].split("\n## ")[0]
    chart = draw(first_table(section), captions(section))
    (HERE / "throughput.svg").write_text(chart, encoding="utf-8")


if __name__ == "__main__":
    main()
