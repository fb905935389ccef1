"""The helpers of `test_unreadable_arguments.py` that other tests use too."""

from dataclasses import dataclass


@dataclass
class Parcel:
    """The class of the new release."""

    grams: int | None
    insured: int = 0
