version: v2
modules:
  - path: protos
lint:
  use: [STANDARD]
  ignore_only:
    # pull_push.proto has its own package, so that its messages can have short names.
    PACKAGE_DIRECTORY_MATCH: [protos/paramserver/v1/pull_push.proto]
    DIRECTORY_SAME_PACKAGE: [protos/paramserver/v1]
breaking:
  # Names matter as well as numbers: grpcurl and the stored statistics use JSON. A definition may move to another file.
  use: [PACKAGE]
