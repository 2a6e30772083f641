"""The replication logic. It takes events and returns effects, and uses no clock, socket, file, thread or `await`."""
