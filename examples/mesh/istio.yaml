# Four of Istio's kinds; `skiffctl mesh istio` defines them. Testers get v2, and nobody may POST to the catalog.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: catalog, namespace: shop}
spec:
  host: catalog
  subsets:
    - {name: v1, labels: {version: v1}}
    - {name: v2, labels: {version: v2}}
  trafficPolicy:
    # The mesh does not obey this field, and says so in an Event.
    loadBalancer: {warmupDurationSecs: 10s}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: catalog, namespace: shop}
spec:
  hosts: [catalog]
  http:
    - match: [{headers: {x-tester: {exact: jane}}}]
      route: [{destination: {host: catalog, subset: v2}}]
    - route: [{destination: {host: catalog, subset: v1}}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: shop}
spec:
  mtls: {mode: STRICT}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: catalog, namespace: shop}
spec:
  selector:
    matchLabels: {app: catalog}
  action: DENY
  rules:
    - to: [{operation: {methods: [POST], ports: ["8080"]}}]
