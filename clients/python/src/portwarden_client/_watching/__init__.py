"""Streams the changes of the table, and maintains a copy from them."""
