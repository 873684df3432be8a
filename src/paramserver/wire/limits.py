"""The limits for everything that a peer sends to a server. `message_limits.py` applies those of the fields."""

from __future__ import annotations

#: Counters stay exact in JSON and in floats, and a thousand of them can be added in 64 bits.
MOST_COUNT = 2**53

#: Characters of a name or an id, and of a reason or another sentence.
NAME, TEXT = 256, 2000

#: Shards of a job, and so the entries of most lists.
MOST_ENTRIES = 1 << 16

#: Characters of a job as JSON.
JOB_TEXT = 1 << 20
