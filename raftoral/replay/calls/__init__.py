"""Copies, encodes and compares the values of a step's call."""
