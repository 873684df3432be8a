"""The worker as a supervisor: it runs no code of a job itself, but starts, restarts and ends the job's process."""

from paramserver.worker.supervision.worker import WorkerSupervisor

__all__ = ["WorkerSupervisor"]
