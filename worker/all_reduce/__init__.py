"""How the processes of a script add their vectors among themselves, by the server's plan."""
