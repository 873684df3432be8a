"""The unary calls of pull_push.proto, for programs in any language."""
