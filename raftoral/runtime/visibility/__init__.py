"""Finding runs: show, list, count, filters and retention."""
