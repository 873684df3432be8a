"""Shows the progress of a job. `view` says what a status means, and all displays show that."""
