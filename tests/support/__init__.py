"""Fakes, virtual clocks and other helpers that tests share."""
