apiVersion: v1
kind: ConfigMap
metadata: {name: shop}
data:
  index.html: open
  look-around.py: |
    import socket, ssl, urllib.request
    trust = ssl.create_default_context(cafile="/var/run/secrets/kubernetes.io/serviceaccount/ca.crt")
    health = urllib.request.urlopen("https://kubernetes.default.svc/livez", context=trust, timeout=5)
    print(socket.gethostbyname("shop.default"), health.read().decode())
---
apiVersion: v1
kind: Pod
metadata: {name: shop, labels: {app: shop}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: shop
      image: skiff-example/python:latest
      imagePullPolicy: Never
      # With HTTP/1.1 the gateway keeps its connections.
      command: [python3, -uc, "print('started'); import http.server as h; h.test(h.SimpleHTTPRequestHandler, protocol='HTTP/1.1', bind='::')"]
      workingDir: /shop
      readinessProbe: {tcpSocket: {port: 8000}, periodSeconds: 2}
      volumeMounts: [{name: shop, mountPath: /shop}]
  volumes: [{name: shop, configMap: {name: shop}}]
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  type: NodePort
  ipFamilyPolicy: PreferDualStack
  clusterIP: 10.96.0.80
  selector: {app: shop}
  ports: [{port: 80, targetPort: 8000, nodePort: 30080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  rules:
    - host: shop.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]
