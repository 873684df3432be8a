"""The running job of a PyTorch script. It carries out the decisions of `server.script_engine`, and holds no θ."""
