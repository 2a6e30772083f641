"""The secondary indexes of collections."""
