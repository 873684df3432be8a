"""Creates the job of worker.py, shows its progress, and prints the result."""

import subprocess
import sys

import paramserver as ps
from worker import ADDRESS, NAME, connect

# The workers' key can only join a job. Connecting without a loop creates it.
with connect() as server:
    if server.reason:
        print(f"Job {NAME} has already ended, so this is its saved result. To train again, edit worker.py.")
    else:
        print("To see the workers' output and errors: docker compose -p paramserver-pull-push logs worker")

if subprocess.call(["paramserver", "watch", NAME, "--server", ADDRESS]) != 0:
    sys.exit("The job has not completed its steps.")

for name, value in ps.read(ADDRESS, NAME).items():
    print(f"{name} = {value}")
