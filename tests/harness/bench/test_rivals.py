"""The figures that `make bench RIVALS=1` writes."""

from pathlib import Path

from tests.harness.bench import rivals
from tests.harness.bench.ten import shapes

ROOT = Path(__file__).parents[3]


def figures_of(rate):
    """Return a system's part of a round, in which only the throughput of JSON varies."""
    names = [f"{figure} {shape}" for figure in rivals.FIGURES for shape in rivals.SHAPES]
    return {
        "version": "1",
        **dict.fromkeys(names, 10),
        "steps_per_s list_json": rate,
    }


def test_ratios_are_taken_within_rounds_and_fit_into_both_pages():
    """The ratio of the medians would be 1.5."""
    seen = [
        {"nodes": nodes, "seconds": 2}
        | {each: figures_of(ours if each == "Raftoral" else theirs) for each in systems}
        for nodes, systems in rivals.SYSTEMS.items()
        for ours, theirs in ((2_000, 1_000), (3_000, 3_000), (4_000, 2_000))
    ]
    texts = {
        rivals.PAGE: rivals.tables(seen, "2 cores"),
        rivals.README: rivals.headline(seen, "2 cores"),
    }
    figures = texts[rivals.PAGE]
    assert "| 10 (10 to 10) | 3,000 (2,000 to 4,000) | 10 (10 to 10) |" in figures
    assert "| 1.00 (1.00 to 1.00) | 2.00 (1.00 to 2.00) | 1.00 (1.00 to 1.00) |" in figures
    assert "| 1 node | 10 (1.0× Restate) | 3,000 (2.0× Restate) |" in texts[rivals.README]
    for page, figures in texts.items():
        assert "| tiny values | 5 KB of JSON | 5 KB as models | 1 MB of text |" in figures
        written = rivals.with_figures((ROOT / page).read_text(), figures)
        assert figures in written
        assert rivals.with_figures(written, figures) == written


def test_restate_gets_the_number_of_workers_with_the_best_median():
    """The best of each round would reward noise. For a latency, the lowest is best."""
    seen = [
        {"nodes": nodes}
        | {
            f"Restate {workers}": figures_of(rate) | {"median_ms tiny": rate}
            for workers, rate in zip(rivals.WORKERS, rates, strict=True)
        }
        for nodes in rivals.SYSTEMS
        for rates in ((9, 5, 1), (3, 6, 2), (3, 7, 8))
    ]
    best = [each["Restate"] for each in rivals.with_best_restate(seen)[:3]]
    assert [each["steps_per_s list_json"] for each in best] == [5, 6, 7]
    assert [each["median_ms tiny"] for each in best] == [1, 2, 8]


def test_a_resumed_measurement_repeats_an_incomplete_figure_for_all_systems():
    """A ratio needs turns that followed each other."""
    complete = {"nodes": 1} | dict.fromkeys(rivals.variants(1), figures_of(1))
    partial = {"nodes": 1, "DBOS": figures_of(1)}
    turns = rivals.missing_turns([complete, partial], ["median_ms tiny"])
    assert turns == [(partial, "median_ms tiny", each) for each in reversed(rivals.variants(1))]


def test_each_shape_has_the_size_that_the_pages_name():
    """5 KB, as JSON without spaces, and 1 MB of text."""
    sizes = [len(each.model_dump_json()) for each in (shapes.ORDER, shapes.CLAIM, shapes.CHAT)]
    assert all(5_000 <= size < 5_500 for size in sizes), sizes
    assert len(shapes.edit_text(None, 0)["text"].encode()) == 1_000_000
