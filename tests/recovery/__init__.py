"""Tests of trainings that continue after a process, a connection or a disk has failed."""
