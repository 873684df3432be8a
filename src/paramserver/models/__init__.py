"""What a model is, how it is called and scored, and how the code and the files that a job names are found."""
