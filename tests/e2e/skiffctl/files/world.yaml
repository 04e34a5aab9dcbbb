# The objects with which each row starts.
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {tier: shop}}
---
apiVersion: v1
kind: Node
metadata: {name: n1, labels: {rack: a}}
spec: {taints: [{key: gpu, value: old, effect: NoSchedule}]}
---
apiVersion: v1
kind: Node
metadata: {name: n2, labels: {rack: b}}
spec: {unschedulable: true}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: web, namespace: default, labels: {tier: web}}
data: {a: old}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: db, namespace: default, labels: {tier: db}}
data: {a: old}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: frozen, namespace: default, labels: {tier: db}}
data: {a: old}
immutable: true
---
apiVersion: v1
kind: ConfigMap
metadata: {name: cart, namespace: shop, labels: {tier: web}}
data: {a: old}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: stale, namespace: shop, labels: {tier: web}}
data: {a: old}
---
apiVersion: v1
kind: Service
metadata: {name: entry, namespace: default}
spec: {type: NodePort, selector: {app: front}, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: readers, namespace: default}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: front, namespace: default, labels: {app: front}}
spec:
  replicas: 0
  selector: {matchLabels: {app: front}}
  template:
    metadata: {labels: {app: front}}
    spec: {containers: [{name: main, image: x, env: [{name: A, value: old}]}, {name: side, image: x}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: back, namespace: default, labels: {app: back}}
spec:
  replicas: 0
  selector: {matchLabels: {app: back}}
  template:
    metadata: {labels: {app: back}}
    spec: {containers: [{name: main, image: x, env: [{name: A, value: old}]}, {name: side, image: x}]}
---
apiVersion: v1
kind: Pod
metadata: {name: bare, namespace: default, labels: {pod: bare}}
spec:
  nodeName: n1
  containers: [{name: main, image: x}]
  tolerations: [{operator: Exists}]
  terminationGracePeriodSeconds: 0
---
apiVersion: v1
kind: Pod
metadata: {name: cache, namespace: default, labels: {pod: cache}}
spec:
  nodeName: n1
  containers: [{name: main, image: x}]
  tolerations: [{operator: Exists}]
  terminationGracePeriodSeconds: 0
  volumes: [{name: cache, emptyDir: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: slow, namespace: default, labels: {pod: slow}}
spec:
  nodeName: n2
  containers: [{name: main, image: x}]
  tolerations: [{operator: Exists}]
  terminationGracePeriodSeconds: 600
