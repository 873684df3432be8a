# The server's pod may end its own Job and set the number of its workers. rank_0.py does both.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: training
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: training
rules:
  - apiGroups: [batch]
    resources: [jobs]
    resourceNames: [training]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [deployments/scale]
    resourceNames: [training-workers]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: training
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: training }
subjects:
  - { kind: ServiceAccount, name: training }
