apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: web
spec:
  gatewayClassName: skiff
  listeners:
    - {name: http, protocol: HTTP, port: 80}
