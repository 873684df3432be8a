"""The inner loop: computes the parts of a batch, and gives every process the result of all of them."""
