# Lets the containers of docker-compose.yml read the data below DATA_URL. See docs/containers.md#data-on-s3.

# Each variable is passed to the containers if it is set in your shell or in .env.
x-s3: &s3 [AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN, AWS_DEFAULT_REGION, AWS_ENDPOINT_URL]

services:
  worker:
    command: >
      paramserver work --server server:50051 --base folder
      --allow-path "${DATA_URL:?set it to the folder that jobs may read, such as s3://bucket/clicks}"
    environment: *s3

  # The client lists the files, and reads the test data.
  client:
    environment: *s3
