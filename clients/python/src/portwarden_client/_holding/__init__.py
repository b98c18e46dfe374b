"""Accompanies a grant over many calls: starts its instance, and renews its lease."""
