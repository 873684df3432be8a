# The other workers. A worker exits with 0 only when training has ended. Until then, Kubernetes replaces failed pods.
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
            # The job may use any code and data in the image. Only holders of this job's key can submit one.
            - --unrestricted
            # Wait 15 minutes for the server, because moving its volume from a lost node can take 10.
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
