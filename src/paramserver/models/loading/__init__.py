"""Loads the user's code and objects, and limits what a job may use on this machine."""
