# The other workers. Kubernetes replaces failed pods until one succeeds, which means that the training has ended.
apiVersion: batch/v1
kind: Job
metadata:
  name: training-workers
spec:
  # One less than WORLD_SIZE in server.yaml.
  parallelism: 3
  # The number of pods that may fail before the Job does.
  backoffLimit: 100
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: paramserver
          image: paramserver
          command: [python, -m, paramserver.worker]
          args:
            - --server=training:50051
            - --base=/job/files
            - --once
            - --unrestricted
            # Kubernetes gives up a lost node after five minutes, and releases the server's volume even later.
            - --connect-timeout=900
          env:
            - name: PARAMSERVER_KEY
              valueFrom:
                secretKeyRef: { name: training, key: key }
          resources:
            requests: { cpu: 1 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: files, mountPath: /job/files }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: files, configMap: { name: training } }
        - { name: tmp, emptyDir: {} }
