"""Tests of durable agents."""
