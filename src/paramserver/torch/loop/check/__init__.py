"""The loops that `join` opens under `paramserver check`. The command's side is in `paramserver.launch.check`."""
