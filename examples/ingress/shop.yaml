# Two versions of a web server, each with its Service.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-v1
spec:
  selector:
    matchLabels: {app: shop, version: v1}
  template:
    metadata:
      labels: {app: shop, version: v1}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "echo shop v1 > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
---
apiVersion: v1
kind: Service
metadata:
  name: shop-v1
spec:
  selector: {app: shop, version: v1}
  ports:
    - {name: http, port: 80, targetPort: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-v2
spec:
  selector:
    matchLabels: {app: shop, version: v2}
  template:
    metadata:
      labels: {app: shop, version: v2}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "echo shop v2 > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
---
apiVersion: v1
kind: Service
metadata:
  name: shop-v2
spec:
  selector: {app: shop, version: v2}
  ports:
    - {name: http, port: 80, targetPort: 8080}
