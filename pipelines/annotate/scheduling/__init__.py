"""The scheduler of `annotate`: the next task, its worker, the health of machines, and storage in the background.

Clips are scheduled one by one and committed in shards of fixed contents. A small source therefore keeps all workers
busy, and the bytes of a shard do not depend on timing.
"""
