"""The running job: it receives pushes, lets the engine decide, updates θ and answers the workers."""
