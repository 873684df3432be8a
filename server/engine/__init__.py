"""Every decision about a job, as a pure state machine: no I/O, no clock, no arrays."""
