"""Saves the 15 s of processor time that each start of a replica spends on importing GPUStack.

GPUStack spawns a new interpreter for each start. Here it forks one that has only imported GPUStack,
and so has none of the changes that the integration has made in the worker.
"""

import multiprocessing

multiprocessing.set_start_method("forkserver")
multiprocessing.set_forkserver_preload(["gpustack.main"])
multiprocessing.set_start_method = lambda _: None
