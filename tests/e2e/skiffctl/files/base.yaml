# Resources of the kustomizations.
apiVersion: v1
kind: ConfigMap
metadata: {name: web, labels: {tier: web}, annotations: {side: front}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: db, labels: {tier: db}}
data: {a: old}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: own}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: readers}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects:
- {kind: ServiceAccount, name: own}
- {kind: ServiceAccount, name: own, namespace: default}
- {kind: ServiceAccount, name: own, namespace: elsewhere}
- {kind: ServiceAccount, name: monitor, namespace: monitoring}
