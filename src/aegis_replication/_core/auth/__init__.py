"""Users, roles and the permission that each request needs."""
