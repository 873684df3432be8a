"""The gRPC services and the data port: messages in, messages out."""
