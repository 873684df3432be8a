"""The working directory at the time when `paramserver.torch` was imported. A restarted script returns to it."""

import os

STARTED_IN = os.getcwd()
