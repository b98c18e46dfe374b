"""Carries one call to the cluster: `call` makes the attempts, over the connections of `runtime`."""
