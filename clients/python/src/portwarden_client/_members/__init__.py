"""Decides which nodes a client calls, and keeps it with its own cluster."""
