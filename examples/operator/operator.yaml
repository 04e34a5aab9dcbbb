# An operator written with kube-rs. It defines the kind Site when it starts.
#
#   cargo build -p site-operator && examples/operator/build-image
#   kubectl apply -f examples/operator/operator.yaml
#   kubectl rollout status deployment/site-operator
#   kubectl apply -f examples/operator/site.yaml
#   kubectl scale site hello --replicas=2
#   kubectl get sites,deployments
#
# Delete the sites before the operator: it removes their finalizers.
apiVersion: v1
kind: ServiceAccount
metadata: {name: site-operator, namespace: default}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: site-operator}
rules:
- {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], resourceNames: [sites.example.com], verbs: [create, patch, list, watch]}
- {apiGroups: [example.com], resources: [sites, sites/status], verbs: [list, watch, patch]}
- {apiGroups: [apps], resources: [deployments], verbs: [list, watch, create, patch]}
- {apiGroups: [""], resources: [configmaps], resourceNames: [sites], verbs: [get, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: site-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: site-operator}
subjects:
- {kind: ServiceAccount, name: site-operator, namespace: default}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site-operator, namespace: default}
spec:
  selector:
    matchLabels: {app: site-operator}
  template:
    metadata:
      labels: {app: site-operator}
    spec:
      serviceAccountName: site-operator
      containers:
      - {name: operator, image: "skiff-example/site-operator:v1"}
