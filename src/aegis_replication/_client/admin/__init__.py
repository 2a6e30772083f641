"""The administrative calls of a client: members, users and backups."""
