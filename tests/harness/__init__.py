"""Programs that exercise the whole product, each with a `make` target and tests of its own."""
