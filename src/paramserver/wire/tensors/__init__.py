"""How tensors are laid out, divided among servers, hashed and compressed."""
