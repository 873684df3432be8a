# Trains job.toml on Kubernetes. docs/containers.md#kubernetes explains the steps.
resources:
  - permissions.yaml
  - server.yaml
  - workers.yaml

images:
  - name: paramserver
    # Your image.
    newName: registry.example.com/paramserver

configMapGenerator:
  - name: training-files
    # Add the files of your model and small data files here. Together they may have about 190 kB.
    files:
      - job.toml
      - rank_0.py

secretGenerator:
  - name: training-key
    # Create this file with: PARAMSERVER_KEY_FILE=key paramserver key
    files:
      - key
