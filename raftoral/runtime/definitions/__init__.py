"""Workflow definitions: deploys, versions, drafts and amendments."""
