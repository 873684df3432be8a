"""The snapshot of a job as data, and its files. Servers write snapshots, and clients read and upload them."""
