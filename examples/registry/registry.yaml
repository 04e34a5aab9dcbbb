# A registry in the cluster. A DaemonSet makes it localhost:30500 on every node, and Docker
# needs no certificate for localhost. Try, on a node:
#   make example-images    # from a package: ./example-images
#   docker tag skiff-example/busybox localhost:30500/hello:1
#   docker push localhost:30500/hello:1
#   kubectl run hello --image=localhost:30500/hello:1 --restart=Never -- echo hello
# On another machine, and for a lab, keep this running:
#   kubectl port-forward service/registry 30500:5000
# There is no login, so only the nodes' own programs and the pods of this namespace can connect.
apiVersion: v1
kind: ConfigMap
metadata:
  name: registry
data:
  config.yml: |
    version: 0.1
    http: {addr: ":5000"}
    storage:
      filesystem: {rootdirectory: /data}
      delete: {enabled: true}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: registry
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: registry
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: registry}
  template:
    metadata:
      labels: {app: registry}
    spec:
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      containers:
        - name: registry
          image: skiff-example/registry:v1
          command: [docker-registry, serve, /config/config.yml]
          readinessProbe:
            tcpSocket: {port: 5000}
            periodSeconds: 2
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: data, mountPath: /data}
      # The registry would read REGISTRY_PORT and the like as its settings.
      enableServiceLinks: false
      volumes:
        - {name: config, configMap: {name: registry}}
        - {name: data, persistentVolumeClaim: {claimName: registry}}
---
apiVersion: v1
kind: Service
metadata:
  name: registry
spec:
  selector: {app: registry}
  ports:
    - {port: 5000}
---
# Forwards each node's 127.0.0.1:30500 to the Service. A node port would be open to the whole
# network instead.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: registry-localhost
spec:
  selector:
    matchLabels: {app: registry-localhost}
  template:
    metadata:
      labels: {app: registry-localhost}
    spec:
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      tolerations:
        - operator: Exists
      # nc ignores the signal to stop, because it is the container's first process.
      terminationGracePeriodSeconds: 1
      containers:
        - name: forward
          image: skiff-example/registry:v1
          command: [nc, -ll, -p, "5000", -e, nc, registry, "5000"]
          ports:
            - {containerPort: 5000, hostIP: 127.0.0.1, hostPort: 30500}
---
# Keeps the pods of other namespaces out. A node can always reach its own pods.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: registry
spec:
  podSelector:
    matchExpressions:
      - {key: app, operator: In, values: [registry, registry-localhost]}
  ingress:
    - from:
        - podSelector: {}
