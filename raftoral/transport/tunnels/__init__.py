"""Peer connections through HTTP proxies. The frames, the handshake and mutual TLS stay inside the tunnel."""
