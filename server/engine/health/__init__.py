"""What happens when workers die, fail or are late, and how waits and failures are explained."""
