# A collector that logs spans, in place of Jaeger. The ConfigMap is a setting of the whole cluster.
apiVersion: v1
kind: ConfigMap
metadata: {name: skiff-mesh, namespace: kube-system}
data:
  otlp-endpoint: http://collector.shop:4318
---
apiVersion: v1
kind: Service
metadata: {name: collector, namespace: shop}
spec:
  selector: {app: collector}
  ports: [{name: http, port: 4318, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata:
  name: collector
  namespace: shop
  labels: {app: collector, skiff.dev/mesh: disabled}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: server
      image: skiff-example/python:latest
      imagePullPolicy: IfNotPresent
      resources: {requests: {cpu: 50m}}
      command: [python3, /programs/server.py, collector]
      readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
      volumeMounts: [{name: programs, mountPath: /programs}]
  volumes: [{name: programs, configMap: {name: programs}}]
