# Two versions of a web server, each with its Service.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: blog-v1
spec:
  selector:
    matchLabels: {app: blog, version: v1}
  template:
    metadata:
      labels: {app: blog, version: v1}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "echo blog v1 > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
---
apiVersion: v1
kind: Service
metadata:
  name: blog-v1
spec:
  selector: {app: blog, version: v1}
  ports:
    - {name: http, port: 80, targetPort: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: blog-v2
spec:
  selector:
    matchLabels: {app: blog, version: v2}
  template:
    metadata:
      labels: {app: blog, version: v2}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "echo blog v2 > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
---
apiVersion: v1
kind: Service
metadata:
  name: blog-v2
spec:
  selector: {app: blog, version: v2}
  ports:
    - {name: http, port: 80, targetPort: 8080}
