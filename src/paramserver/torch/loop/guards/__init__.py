"""Notices lines of a script that would give another result than in a plain loop, and names the remedy.

A guard raises an error if the result is certainly wrong, and warns if it cannot know. It never changes the result.
"""
