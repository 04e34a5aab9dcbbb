# An SMTP server. Nothing declares its protocol to the mesh.
apiVersion: v1
kind: ServiceAccount
metadata: {name: mail}
---
apiVersion: v1
kind: Service
metadata: {name: mail}
spec:
  selector: {app: mail}
  ports: [{port: 25, targetPort: 2525}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: mail}
spec:
  selector:
    matchLabels: {app: mail}
  template:
    metadata:
      labels: {app: mail}
    spec:
      serviceAccountName: mail
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: skiff-example/python:latest
          imagePullPolicy: IfNotPresent
          resources: {requests: {cpu: 50m}}
          command: [python3, /programs/server.py, mail]
          readinessProbe: {tcpSocket: {port: 2525}, periodSeconds: 2, timeoutSeconds: 5}
          volumeMounts: [{name: programs, mountPath: /programs}]
      volumes: [{name: programs, configMap: {name: programs}}]
