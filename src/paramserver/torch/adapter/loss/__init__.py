"""The loop's loss. `share` decides how much a rank's gradient counts, from the `terms` in the loss's `graph`.

`compiled` finds a denominator where there is no graph, and `scaler` switches off a `GradScaler`.
"""
