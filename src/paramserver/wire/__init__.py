"""The contract that server, worker and client share: the job, tensors, statistics, transport, security and errors."""
