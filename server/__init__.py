"""The server: an engine that decides, a partition that holds θ, and the services that workers and clients call."""
