"""Named keys, their users, and hostile archives."""
