"""Pulls θ and pushes gradients: program_session.py for a program, and training_loop.py for a job file."""
