# Two versions behind one Service. Each also has a Service of its own, as a backend for routes.
apiVersion: v1
kind: ServiceAccount
metadata: {name: catalog}
---
apiVersion: v1
kind: Service
metadata: {name: catalog}
spec:
  selector: {app: catalog}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: catalog-v1}
spec:
  selector: {app: catalog, version: v1}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: catalog-v1}
spec:
  selector:
    matchLabels: {app: catalog, version: v1}
  template:
    metadata:
      labels: {app: catalog, version: v1}
    spec:
      serviceAccountName: catalog
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: skiff-example/python:latest
          imagePullPolicy: IfNotPresent
          resources: {requests: {cpu: 50m}}
          command: [python3, /programs/server.py, catalog-v1]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
          volumeMounts: [{name: programs, mountPath: /programs}]
      volumes: [{name: programs, configMap: {name: programs}}]
---
apiVersion: v1
kind: Service
metadata: {name: catalog-v2}
spec:
  selector: {app: catalog, version: v2}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: catalog-v2}
spec:
  selector:
    matchLabels: {app: catalog, version: v2}
  template:
    metadata:
      labels: {app: catalog, version: v2}
    spec:
      serviceAccountName: catalog
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: skiff-example/python:latest
          imagePullPolicy: IfNotPresent
          resources: {requests: {cpu: 50m}}
          command: [python3, /programs/server.py, catalog-v2]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
          volumeMounts: [{name: programs, mountPath: /programs}]
      volumes: [{name: programs, configMap: {name: programs}}]
