# Only `web` may reach `db`, and both may reach nothing else but cluster DNS.
#
#   kubectl exec web -- timeout 2 wget -qO- db        answers
#   kubectl exec visitor -- timeout 2 wget -qO- db    times out
#   skiffctl why connect visitor db:80
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: only-dns
spec:
  podSelector:
    matchLabels: {app: shop}
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
          podSelector:
            matchLabels: {k8s-app: kube-dns}
      ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: web-to-db
spec:
  podSelector:
    matchLabels: {tier: web}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels: {tier: db}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db-from-web
spec:
  podSelector:
    matchLabels: {tier: db}
  ingress:
    - from:
        - podSelector:
            matchLabels: {tier: web}
      # The pod's port, not the Service's.
      ports:
        - port: http
---
apiVersion: v1
kind: Service
metadata:
  name: db
spec:
  selector: {tier: db}
  ports:
    - {port: 80, targetPort: http}
---
apiVersion: v1
kind: Pod
metadata:
  name: db
  labels: {app: shop, tier: db}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: skiff-example/busybox:latest
      imagePullPolicy: IfNotPresent
      command: [sh, -c, "mkdir -p /www; echo orders > /www/index.html; exec httpd -f -p 8080 -h /www"]
      ports:
        - {name: http, containerPort: 8080}
      # Probes need no rule.
      readinessProbe:
        httpGet: {path: /, port: http}
        periodSeconds: 1
---
apiVersion: v1
kind: Pod
metadata:
  name: web
  labels: {app: shop, tier: web}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: skiff-example/busybox:latest
      imagePullPolicy: IfNotPresent
      command: [sleep, "86400"]
---
apiVersion: v1
kind: Pod
metadata:
  name: visitor
  labels: {app: visitor}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: skiff-example/busybox:latest
      imagePullPolicy: IfNotPresent
      command: [sleep, "86400"]
