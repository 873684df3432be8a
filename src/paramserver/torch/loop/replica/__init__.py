"""A worker inside a user's training loop. Every process holds the whole state, and the server only adds vectors."""
