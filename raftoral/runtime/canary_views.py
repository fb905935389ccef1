"""The earlier module of the views of a canary. Pickles that earlier releases wrote name it."""

from raftoral.interface.canary_views import ComparisonView, FailureCount, VersionRuns

__all__ = ["ComparisonView", "FailureCount", "VersionRuns"]
