"""The wire protocol: packets, requests and replies."""
