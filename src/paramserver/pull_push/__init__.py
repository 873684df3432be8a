"""`ps.connect`: plain pull and push, for a program that has its own data and its own loop."""
