"""`paramserver demo`: shows what a parameter server does, with a linear regression."""
