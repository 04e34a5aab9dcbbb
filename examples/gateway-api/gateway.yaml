# With the address from `kubectl get gateway blog`, try on a node:
#   curl -H 'Host: blog.test' ADDRESS                     blog v1
#   curl -H 'Host: blog.test' -H 'Version: 2' ADDRESS     blog v2
#   curl ADDRESS:9000                                     blog v2
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: blog
spec:
  gatewayClassName: skiff
  listeners:
    - {name: http, protocol: HTTP, port: 80}
    - {name: tcp, protocol: TCP, port: 9000}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: blog
spec:
  parentRefs:
    - name: blog
  hostnames: [blog.test]
  rules:
    - matches:
        - headers:
            - {name: Version, value: "2"}
      backendRefs:
        - {name: blog-v2, port: 80}
    - backendRefs:
        - {name: blog-v1, port: 80}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata:
  name: blog
spec:
  parentRefs:
    - name: blog
  rules:
    - backendRefs:
        - {name: blog-v2, port: 80}
