"""Certificates, TLS, API tokens, deployment signatures and encryption keys."""
