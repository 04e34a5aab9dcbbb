# Calls catalog for /, and orders for /buy. A ServiceAccount is an identity in the mesh.
apiVersion: v1
kind: ServiceAccount
metadata: {name: frontend}
---
apiVersion: v1
kind: Service
metadata: {name: frontend}
spec:
  selector: {app: frontend}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: frontend}
spec:
  selector:
    matchLabels: {app: frontend}
  template:
    metadata:
      labels: {app: frontend}
    spec:
      serviceAccountName: frontend
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: skiff-example/python:latest
          imagePullPolicy: IfNotPresent
          resources: {requests: {cpu: 50m}}
          command: [python3, /programs/server.py, frontend]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
          volumeMounts: [{name: programs, mountPath: /programs}]
      volumes: [{name: programs, configMap: {name: programs}}]
