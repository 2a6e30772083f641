"""The part of the engine that serves objects. A node imports it when it first meets one."""
