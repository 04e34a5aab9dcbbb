# The old pod stops before the new one starts. The gateway holds requests in between.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels: {app: app}
  template:
    metadata:
      labels: {app: app}
    spec:
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: IfNotPresent
          env:
            - {name: VERSION, value: v1}
          # On SIGTERM the server stops listening, and open requests get a second to finish.
          command:
            - sh
            - -c
            - trap 'kill $!; sleep 1; exit' TERM; echo $VERSION > /tmp/index.html; httpd -f -v -p 8080 -h /tmp & wait
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 1
---
apiVersion: v1
kind: Service
metadata:
  name: app
spec:
  selector: {app: app}
  ports:
    - {port: 80, targetPort: 8080}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: app
spec:
  parentRefs:
    - name: web
  rules:
    - backendRefs:
        - {name: app, port: 80}
---
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata:
  name: app
spec:
  targetRefs:
    - {kind: HTTPRoute, name: app}
  waitForBackend: 2m
