"""The server: an engine that decides, a store that computes, and the services that workers and clients call."""
