"""Lets GPUStack share its ports and GPUs with other programs, through portwarden.

GPUStack still places its instances and proposes their ports. Each worker then claims its own part
of an instance, and starts the container only with that grant. The scheduler avoids the GPUs of
others, but only the claim decides.

- `parts.py` translates an instance into claims.
- `grants.py` keeps the allocation of a part in step with its container.
- `view.py` is the scheduler's copy of portwarden's state.
- `worker.py` and `server.py` connect these to GPUStack. No other module imports its classes.
- `command.py` is the command `portwarden-gpustack`.
"""
