# The application behind the login. An application that trusts the header X-Auth-Request-User must be
# reachable only through the login, because any other client could forge that header.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: staff
spec:
  selector:
    matchLabels: {app: staff}
  template:
    metadata:
      labels: {app: staff}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "echo staff only > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
---
apiVersion: v1
kind: Service
metadata:
  name: staff
spec:
  selector: {app: staff}
  ports:
    - {name: http, port: 80, targetPort: 8080}
---
# Only the gateway may connect, so that other pods cannot bypass the login.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: staff
spec:
  podSelector:
    matchLabels: {app: staff}
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {app.kubernetes.io/name: skiff-gateway}}
      ports: [{port: 8080}]
