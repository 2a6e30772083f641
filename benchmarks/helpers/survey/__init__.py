"""The subjects of survey.py, and their shared code."""
