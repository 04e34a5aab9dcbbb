# Two pods with the command `call`. The visitor shops every second; the stranger never joins the mesh.
apiVersion: v1
kind: ServiceAccount
metadata: {name: visitor}
---
apiVersion: v1
kind: Pod
metadata: {name: visitor}
spec:
  serviceAccountName: visitor
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: skiff-example/python:latest
      imagePullPolicy: IfNotPresent
      resources: {requests: {cpu: 50m}}
      command: [sh, -c, "while sleep 1; do wget -qO- 'frontend/?session=secret' frontend/buy; done"]
      volumeMounts: [{name: programs, mountPath: /usr/local/bin}]
  volumes: [{name: programs, configMap: {name: programs, defaultMode: 0755}}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: stranger}
---
apiVersion: v1
kind: Pod
metadata:
  name: stranger
  labels: {skiff.dev/mesh: disabled}
spec:
  serviceAccountName: stranger
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: skiff-example/python:latest
      imagePullPolicy: IfNotPresent
      resources: {requests: {cpu: 50m}}
      command: [sleep, 365d]
      volumeMounts: [{name: programs, mountPath: /usr/local/bin}]
  volumes: [{name: programs, configMap: {name: programs, defaultMode: 0755}}]
