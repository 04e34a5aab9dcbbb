# One request in five goes to the second version.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: app
spec:
  parentRefs:
    - name: web
  rules:
    - backendRefs:
        - {name: app-v1, port: 80, weight: 80}
        - {name: app-v2, port: 80, weight: 20}
