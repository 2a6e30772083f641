"""The services of a group that holds instances of classes. Start with `services`."""
