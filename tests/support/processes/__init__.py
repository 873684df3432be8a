"""Real servers and workers as processes, and the means to hold and disturb them."""
