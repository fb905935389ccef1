"""Unpacks the tests' own archives."""


def extract_all(archive, folder):
    """Unpack an open archive."""
    archive.extractall(folder, filter="data")
