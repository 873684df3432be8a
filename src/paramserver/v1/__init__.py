"""The stubs that `make proto` generates from protos/paramserver/v1, and two modules that gather them."""
