# The second version gets a copy of each request. Its responses are discarded.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: app
spec:
  parentRefs:
    - name: web
  rules:
    - backendRefs:
        - {name: app-v1, port: 80}
      filters:
        - type: RequestMirror
          requestMirror:
            backendRef: {name: app-v2, port: 80}
