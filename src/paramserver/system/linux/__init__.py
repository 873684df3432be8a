"""What only Linux offers. These modules load on every system, and elsewhere they do nothing or report nothing."""
