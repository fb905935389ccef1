"""The figures that `make bench RIVALS=1` writes."""

from pathlib import Path

from tests.harness.bench import rivals

ROOT = Path(__file__).parents[3]


def test_ratios_are_taken_within_rounds_and_fit_into_both_pages():
    """The ratio of the medians would be 1.5."""
    ours, theirs = (2_000, 3_000, 4_000), (1_000, 3_000, 2_000)
    seen = {
        row: [
            {"version": "1", "median_ms": 10, "steps_per_s": rate}
            for rate in (ours if row[0] == "Raftoral" else theirs)
        ]
        for row in rivals.ROWS
    }
    texts = {
        rivals.PAGE: rivals.tables(seen, 6, "2 cores"),
        rivals.README: rivals.headline(seen, "2 cores"),
    }
    for page, figures in texts.items():
        assert "2.0 (1.0 to 2.0)" in figures
        written = rivals.with_figures((ROOT / page).read_text(), figures)
        assert figures in written
        assert rivals.with_figures(written, figures) == written
