"""The stubs that `make proto` generates from protos/paramserver/v1/paramserver.proto."""
