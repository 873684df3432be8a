"""The contract that server, worker and client share: messages, framing, layout, the job, errors and logs."""
