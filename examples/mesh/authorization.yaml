# Only frontend places orders, the whole namespace may read them, and only orders sends mail.
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: orders, namespace: shop}
spec:
  targetRefs: [{kind: Service, name: orders}]
  authorization:
    allow:
      - {serviceAccounts: [frontend], methods: [POST], paths: [/orders]}
      - {namespaces: [shop], methods: [GET]}
---
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: mail, namespace: shop}
spec:
  targetRefs: [{kind: Service, name: mail}]
  authorization:
    allow:
      - {serviceAccounts: [orders], ports: [2525]}
