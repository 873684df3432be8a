"""The working directory from when `paramserver.torch` was imported. A script that starts again returns to it."""

import os

STARTED_IN = os.getcwd()
