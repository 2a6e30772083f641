"""The cluster client: leader discovery, safe retries, and reporting of unknown outcomes."""
