"""The decisions about a script: which process is the main one, who takes part in a round, and when the job ends.

Like the engine, nothing here imports grpc, threading, time or random. `ScriptController` carries the decisions out.
"""
