"""The helpers of `test_constraints.py` that other tests use too."""

from tests.packaging.lowest import PROJECT

PYTHONS = [
    each.rpartition(" ")[2] for each in PROJECT["project"]["classifiers"] if "Python :: 3." in each
]
