# Steers the calls of the Service catalog by path, header and weight.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: canary, namespace: shop}
spec:
  parentRefs:
    - {group: "", kind: Service, name: catalog, port: 80}
  rules:
    # v1 answers, and v2 gets a copy whose answer is discarded.
    - matches: [{path: {type: PathPrefix, value: /search}}]
      backendRefs: [{name: catalog-v1, port: 80}]
      filters:
        - type: RequestMirror
          requestMirror: {backendRef: {name: catalog-v2, port: 80}}
    - matches: [{headers: [{name: x-tester, value: jane}]}]
      backendRefs: [{name: catalog-v2, port: 80}]
    - backendRefs:
        - {name: catalog-v1, port: 80, weight: 80}
        - {name: catalog-v2, port: 80, weight: 20}
