apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: skiff-example/busybox:latest
        imagePullPolicy: Never
        command: [sh, -c, 'echo "<b>hello</b>" | tee /tmp/index.html; exec httpd -f -p 8080 -h /tmp']
        env:
        - {name: PASSWORD, value: swordfish}
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports:
  - {port: 80, targetPort: 8080}
