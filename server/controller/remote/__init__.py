"""What the controller needs only if θ is divided over several servers."""
