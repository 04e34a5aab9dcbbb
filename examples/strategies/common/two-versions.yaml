# Two versions side by side. The route sends everything to the first.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app-v1
spec:
  replicas: 1
  selector:
    matchLabels: {app: app-v1}
  template:
    metadata:
      labels: {app: app-v1}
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
  name: app-v1
spec:
  selector: {app: app-v1}
  ports:
    - {port: 80, targetPort: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app-v2
spec:
  replicas: 1
  selector:
    matchLabels: {app: app-v2}
  template:
    metadata:
      labels: {app: app-v2}
    spec:
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: IfNotPresent
          env:
            - {name: VERSION, value: v2}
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
  name: app-v2
spec:
  selector: {app: app-v2}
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
        - {name: app-v1, port: 80}
