"""The client side: the cursors and paging of a watch, the validity of a lease, and the steps that acquire a lock."""
