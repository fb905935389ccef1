"""Reads CPython's bytecode to learn what a suspended generator will do next."""
