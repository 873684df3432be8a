"""`paramserver plan`: which mode and how many workers train a job fastest."""
