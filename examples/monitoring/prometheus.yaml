# Prometheus in the cluster. It finds masters and nodes through the API, with the token
# of its ServiceAccount, and keeps its data until the pod ends.
#
#   kubectl apply -f examples/monitoring/
#   kubectl port-forward -n monitoring service/prometheus 9090
#
# Then try `sum by (namespace) (kube_pod_info)` at http://localhost:9090.
apiVersion: v1
kind: Namespace
metadata:
  name: monitoring
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: prometheus
  namespace: monitoring
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: prometheus
rules:
- apiGroups: [""]
  resources: [nodes, services, endpoints, pods]
  verbs: [get, list, watch]
- apiGroups: [""]
  resources: [nodes/metrics]
  verbs: [get]
- nonResourceURLs: [/metrics, /metrics/state]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: prometheus
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
subjects:
- {kind: ServiceAccount, name: prometheus, namespace: monitoring}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: prometheus
  namespace: monitoring
data:
  prometheus.yml: |
    global:
      scrape_interval: 15s
    scrape_configs:
    # Each master: API server, store, scheduler and controllers.
    - job_name: apiserver
      scheme: https
      authorization: &token
        credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token
      tls_config: &cluster-ca
        ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
      kubernetes_sd_configs:
      - role: endpoints
        namespaces: {names: [default]}
      relabel_configs:
      - {source_labels: [__meta_kubernetes_service_name], regex: kubernetes, action: keep}
    # The state of objects is the same on all masters, so one of them is asked.
    - job_name: kube-state-metrics
      scheme: https
      metrics_path: /metrics/state
      authorization: *token
      tls_config: *cluster-ca
      static_configs:
      - targets: ["kubernetes.default.svc:443"]
    - job_name: kubelet
      scheme: https
      authorization: *token
      tls_config: *cluster-ca
      kubernetes_sd_configs: [{role: node}]
      relabel_configs: &node-label
      - {source_labels: [__meta_kubernetes_node_name], target_label: node}
    - job_name: cadvisor
      scheme: https
      metrics_path: /metrics/cadvisor
      authorization: *token
      tls_config: *cluster-ca
      kubernetes_sd_configs: [{role: node}]
      relabel_configs: *node-label
    # Each agent also serves the metrics of its node's gateway and mesh proxy, while these run.
    - job_name: gateway
      scheme: https
      metrics_path: /metrics/gateway
      authorization: *token
      tls_config: *cluster-ca
      kubernetes_sd_configs: [{role: node}]
      relabel_configs: *node-label
    - job_name: mesh
      scheme: https
      metrics_path: /metrics/mesh
      authorization: *token
      tls_config: *cluster-ca
      kubernetes_sd_configs: [{role: node}]
      relabel_configs: *node-label
---
# Prometheus has no login, and shows the metrics of all namespaces. So only the pods of this
# namespace may connect. A NetworkPolicy does not affect `kubectl port-forward`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: prometheus
  namespace: monitoring
spec:
  podSelector:
    matchLabels: {app: prometheus}
  ingress:
  - from: [{podSelector: {}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: prometheus
  namespace: monitoring
spec:
  selector:
    matchLabels: {app: prometheus}
  template:
    metadata:
      labels: {app: prometheus}
    spec:
      serviceAccountName: prometheus
      containers:
      - name: prometheus
        image: prom/prometheus:v3.5.0
        args: [--config.file=/config/prometheus.yml, --storage.tsdb.path=/data]
        ports:
        - containerPort: 9090
        volumeMounts:
        - {name: config, mountPath: /config}
        - {name: data, mountPath: /data}
      volumes:
      - {name: config, configMap: {name: prometheus}}
      - {name: data, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: prometheus
  namespace: monitoring
spec:
  selector: {app: prometheus}
  ports:
  - port: 9090
