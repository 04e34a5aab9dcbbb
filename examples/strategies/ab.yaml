# A header or a cookie selects the second version.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: app
spec:
  parentRefs:
    - name: web
  rules:
    - matches:
        - headers:
            - {name: X-Group, value: beta}
        - headers:
            - {name: Cookie, type: RegularExpression, value: "(.*; *)?group=beta(;.*)?"}
      backendRefs:
        - {name: app-v2, port: 80}
    - backendRefs:
        - {name: app-v1, port: 80}
