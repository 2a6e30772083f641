"""The status page at /ui: a static document that polls /ui/state for the state of the whole cluster."""
