"""The interface of a model, and how it is called and scored. `loading` and `files` find the code and data of a job."""
